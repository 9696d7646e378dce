# A NAS as a full member: it gives space, and backs its own folders up. See client/manual/getting-started/nas.md.
name: potluck-nas

x-both: &both
  image: potluck
  # Friends must see this machine's own address, and the node must find the router.
  network_mode: host
  restart: unless-stopped
  stop_grace_period: 30s
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  # It faces the internet, so it sees neither your folders nor your keys.
  node:
    <<: *both
    entrypoint: [keep-node]
    command: []
    environment: {POTLUCK_HTTP: "127.0.0.1:4702", POTLUCK_LOG_FORMAT: text}
    volumes: ["node:/data"]

  agent:
    <<: *both
    command: [agent]
    depends_on: [node]
    healthcheck: {disable: true}
    # Only root can read every user's files, and give them back to their owners.
    user: "0:0"
    cap_add: [CHOWN, DAC_OVERRIDE, FOWNER]
    environment:
      POTLUCK_PAGE: "0.0.0.0:4703"
      POTLUCK_HOME: /keys/potluck
      POTLUCK_HTTP: "127.0.0.1:4702"
      POTLUCK_LOG_FORMAT: text
      HOME: /folders
      XDG_CACHE_HOME: /keys/cache
      TZ: UTC
    volumes:
      - node:/data
      - keys:/keys
      # Your folders, one in each line: where it is on the NAS, and a name below /folders.
      - /volume1/photo:/folders/photo:ro
      - /volume1/homes:/folders/homes:ro

volumes:
  node:
  keys:
