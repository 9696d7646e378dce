# Severity `page` should wake somebody; `look` can wait until morning.
groups:
  - name: potluck
    rules:
      - alert: PotluckUnreadableStripes
        expr: sum(potluck_stripes{state="unreadable"}) > 0
        for: 5m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} stripes cannot be read: fewer than k of their holders are reachable"
          description: "Bring the offline nodes back. Do not declare any of them lost before that."

      - alert: PotluckDataAtRisk
        expr: sum(potluck_stripes{state="at_risk"}) > 0
        for: 30m
        labels:
          severity: page
        annotations:
          summary: "{{ $value }} stripes have had few shards to spare for half an hour"
          description: "Repair is not catching up. Check the repair queue, and look for offline or full nodes."

      - alert: PotluckMalformedStripes
        expr: sum(potluck_stripes{state="malformed"}) > 0
        labels:
          severity: look
        annotations:
          summary: "{{ $value }} stripes hold shards that do not match their header; they are not repaired"
          description: "The client that wrote them is faulty or malicious."

      - alert: PotluckNodeDown
        expr: up{job="potluck"} == 0
        for: 10m
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Its shards count as missing until it is back."

      - alert: PotluckMembersUnreachable
        expr: max(potluck_members) - min(potluck_members_up) > 0
        for: 1h
        labels:
          severity: look
        annotations:
          summary: "up to {{ $value }} members have been unreachable from some node for an hour"
          description: "If one will not come back, say so with `potluck node lost ID`."

      - alert: PotluckNodeFull
        expr: potluck_node_full == 1
        for: 10m
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }} takes no new shards"
          description: "Offer more space, or add a node. Its data stays readable."

      - alert: PotluckClusterFillsUp
        # Trash that can be deleted on demand counts as free.
        expr: (sum(potluck_node_used_bytes + potluck_node_trash_bytes) - (sum(potluck_node_trash_ready_bytes) or vector(0))) / sum(potluck_node_capacity_bytes) > 0.85
        for: 1h
        labels:
          severity: look
        annotations:
          summary: "{{ $value | humanizePercentage }} of the offered space is taken"
          description: "Add a node before repair runs out of room."

      - alert: PotluckRepairStuck
        expr: sum(potluck_repair_queue) > 0 and sum(increase(potluck_repaired_shards_total[1h])) == 0
        # Longer than the default repair_lazy_after, for which repair waits for offline nodes.
        for: 4d
        labels:
          severity: look
        annotations:
          summary: "{{ $value }} stripes wait for repair, and no shard was rebuilt for four days"
          description: "Too few nodes are up for the scheme, space has run out, or the network is partitioned."

      - alert: PotluckRepairNeedsYou
        expr: sum by (reason) (potluck_short_stripes{reason=~"full|quota|malformed"}) > 0
        # The other reasons clear by themselves, or when nodes come back.
        for: 6h
        labels:
          severity: look
        annotations:
          summary: >-
            {{ $value }} stripes have lacked shards for hours, and repair cannot change that ({{ $labels.reason }})
          description: >-
            full: no node has room for what they lack: offer more space, or add nodes. quota: nodes refuse it, as a
            vault has used up its quota: raise that, or update these nodes. malformed: a faulty program stored them:
            store the files anew that `potluck check` names.

      - alert: PotluckFewZones
        expr: max(potluck_few_zones) > 0
        for: 1d
        labels:
          severity: look
        annotations:
          summary: "there are too few zones to survive the loss of one"
          description: "One zone may hold more shards of a stripe than the stripe can lose. Add nodes in new zones."

      - alert: PotluckCorruptShards
        expr: sum by (instance, found_by) (increase(potluck_corrupt_shards_total[1d])) > 0
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }}: shards failed their hash in the last day (found by {{ $labels.found_by }})"
          description: "They are rebuilt from other nodes. More than a few mean that the disk is failing."

      - alert: PotluckDiskFails
        expr: increase(potluck_store_failures_total[1d]) > 0
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }}: the disk refused {{ $value }} writes in the last day"
          description: >-
            No acknowledged data is lost, and the node continues in a new segment. Check the system log, and consider
            replacing the disk.

      - alert: PotluckLogGaps
        expr: potluck_store_gaps > 0
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} parts of its log could not be read at the last start"
          description: >-
            The missing data is rebuilt from other nodes. A power cut can leave a gap that held no acknowledged data.
            Stop the node and run `potluck node fsck` for details.

      - alert: PotluckSurveyOld
        expr: potluck_survey_age_seconds > 3600
        for: 10m
        labels:
          severity: look
        annotations:
          summary: "{{ $labels.instance }} has not surveyed its stripes for {{ $value | humanizeDuration }}"
          description: "Its stripe counts are out of date."

      - alert: PotluckHeadsBehind
        expr: sum(potluck_heads{state="behind"}) > 0
        labels:
          severity: look
        annotations:
          summary: "vaults may have lost their newest commits: a quorum of their old head replicas is gone"
          description: "Each vault's owner must confirm its state before any of its data is deleted."

      - alert: PotluckKeyInUseTwice
        expr: increase(potluck_identity_conflicts_total[1h]) > 0
        labels:
          severity: look
        annotations:
          summary: "another process runs with the key of {{ $labels.instance }}"
          description: "Two copies of one data folder are running: stop one. `potluck node status` shows the other."

      - alert: PotluckClockWrong
        expr: abs(potluck_clock_offset_seconds) > 60 or abs(potluck_clock_seconds - timestamp(potluck_clock_seconds)) > 60
        for: 10m
        labels:
          severity: look
        annotations:
          summary: >-
            the clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off, by the other nodes' clocks or by
            Prometheus'
          description: >-
            Set it right: invites, and device tokens with an end, run out too early or too late by it. Where all nodes
            are named, the clock of Prometheus' own machine is wrong.

      # Needs the key `metrics` in the profile of `potluck run`, and node_exporter.
      - alert: PotluckBackupOverdue
        expr: time() - potluck_run_success_time_seconds > 2 * 86400 or potluck_run_end_time_seconds unless potluck_run_success_time_seconds
        for: 1h
        labels:
          severity: look
        annotations:
          summary: "no backup of {{ $labels.instance }} has succeeded for two days"
          description: "See the output of its last `potluck run`: `journalctl --user -u 'potluck*'`."
