# What the cases about the ways in share: houses behind routers, with ordinary users. source "$cases/recovering.bash"
# shellcheck shell=bash source=/dev/null disable=SC2154 # tests/cases/run and lab.bash set the variables.
source "$cases/lab.bash"

# Nodes and agents leave the case's process group.
end_all() { { awk 1 "$here"/home/*/keys/.node.pid; grep -ohP '"pid":\K\d+' "$here"/home/*/keys/.agent/lock; } 2>/dev/null | xargs -r kill -9 2>/dev/null || true; }

# After a failure, the trace ends with the last lines of the agent that wrote last. They say why a backup has not come.
# shellcheck disable=SC2012 # The names are the case's own.
tell_of_agent() { ls -t "$here"/home/*/keys/.agent/log 2>/dev/null | head -n 1 | xargs -r tail -n 5 || true; }
trap '{ [ $? = 0 ] || tell_of_agent; set +x; } 2>/dev/null; end_all' EXIT

# shellcheck disable=SC2016
AS_USER=(unshare --uts sh -c 'hostname "$USER-pc" && cd && exec setpriv --reuid=65534 --regid=65534 --clear-groups "$@"' sh)
beside() { HOME=$here/home/$1 POTLUCK_HOME=$here/home/$1/keys USER=$1 NO_COLOR=1 on "$1" "${@:2}"; }

# at NAME COMMAND...: the ordinary user of that name runs it, on the host of that name.
at() { beside "$1" "${AS_USER[@]}" "${@:2}"; }

# typing NAME [PATTERN ANSWER]... -- COMMAND...: the same at a terminal.
typing() {
    local word words=()
    for word in "${@:2}"; do
        words+=("$word")
        [ "$word" != -- ] || words+=("${AS_USER[@]}")
    done
    beside "$1" python3 "$cases/terminal.py" "${words[@]}"
}

# house NAME: a computer with an empty home folder, behind a router of its own.
house() { behind "$1" keeps && install -d -o 65534 -g 65534 "home/$1"; }
outside() { echo "${ip4[$1-router]}"; }
forwards() { on "$1-router" nft add rule inet router forwarded iifname out udp dport 4701 dnat ip to "${ip4[$1]}"; }

# has NAME PATH TEXT: that user writes a file.
has() { at "$1" mkdir -p "$(dirname "$2")" && at "$1" tee "$2" <<<"$3" >/dev/null; }

# enters NAME WORD...: `found` or `join` without a question. The whole home is kept, and the sheet is NAME.txt.
enters() {
    at "$1" potluck "${@:2}" --yes --space 1GB --name "$1" --sheet sheet.txt
    mv "home/$1/sheet.txt" "$1.txt"
    chmod a+r "$1.txt"
}
joins() { enters "$1" join "$(at ann potluck invite "$1")" "${@:2}"; }
words() { grep -oE '[0-9]+\. [a-z]+' "$1.txt" | sort -n | cut -d' ' -f2 | xargs; }

# club: Ann's house with an open port, and Bob's.
club() {
    needs python3 setpriv hostname
    lab
    # Without systemd, the commands install no service.
    mount -t tmpfs run /run
    house ann
    forwards ann
    enters ann found --advertise "$(outside ann)" --no-backup
    house bob
    joins bob --no-backup
}

# backs_up NAME: the nightly backup runs now.
backs_up() { at "$1" potluck run "$here/home/$1/keys/default/nightly.toml"; }

# switches_off NAME, switches_on NAME: that member's node.
switches_off() {
    at "$1" potluck agent stop
    kill "$(<"home/$1/keys/.node.pid")"
    eventually eval "! grep -q potluck /proc/$(<"home/$1/keys/.node.pid")/cmdline"
}
switches_on() { at "$1" potluck join --yes --no-backup; }

# loses NAME: that computer is gone.
loses() {
    at "$1" potluck agent stop
    [ ! -e "home/$1/keys/.node.pid" ] || { kill -9 "$(<"home/$1/keys/.node.pid")" && rm "home/$1/keys/.node.pid"; }
    mv "home/$1" "lost-$1"
}

# cat_is_lost [WORD...]: Cat has joined, chosen her settings, run that command, backed up, and lost her computer.
cat_is_lost() {
    house cat
    has cat Documents/letter.txt 'Dear all'
    has cat Downloads/film 'not worth keeping'
    has cat .bashrc 'her own'
    joins cat --no-backup
    [ -z "${HAD_FILM:-}" ] || backs_up cat
    sed -i "s|^exclude-path = \[|&\"$here/home/cat/Downloads\", |; 1i before = 'touch ~/ran'" home/cat/keys/default/nightly.toml
    at cat potluck agent set --every 4h
    sed -i 's|^webhook = .*|webhook = "http://127.0.0.1:9/hook"|' home/cat/keys/default/agent.toml
    [ $# = 0 ] || at cat potluck "$@"
    backs_up cat
    loses cat
    house kate
    has kate .bashrc 'the new computer'
}

# cat_has_photos: Cat has backed up 12 photos and a letter. Kate's computer is new.
cat_has_photos() {
    house cat
    house kate
    has cat Docs/letter 'Dear all'
    at cat sh -c 'seq 12 | split -l1 -d - Docs/photo'
    joins cat --folder Docs
}

# cat_is_ruined: her last backup lacks the photos, and its letter is scrambled.
cat_is_ruined() {
    rm home/cat/Docs/photo*
    has cat Docs/letter 'Pay me'
    backs_up cat
}

# kate_has_it_all: the files and the settings are in her home, and the next backup has run.
kate_has_it_all() {
    same "$(cat home/kate/{Documents/letter.txt,.bashrc,'From cat-pc '*/.bashrc} | xargs)" 'Dear all the new computer her own'
    grep -F "$here/home/kate/Downloads" home/kate/keys/default/nightly.toml
    same "$(grep -cE '^(every = "4h"|webhook = ".*:9/hook")' home/kate/keys/default/agent.toml)" 2
    eventually eval "at kate potluck snapshots | grep kate-pc"
    ends 4 on cat potluck snapshots --home lost-cat/keys
}
