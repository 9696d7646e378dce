# Potluck among the users, schedules and upgrades of a machine. See `run`.

to_user() { chown -R 65534:65534 "$@"; }
nothing_is_roots() { same "$(find "$@" -uid 0)" ''; }

case_root_in_a_users_vault() {
    needs root setpriv flock
    vault
    to_user keys f
    potluck backup f -q
    # Root also runs as the second writer, which uses other files.
    flock keys/default/lock potluck put f/a a -q
    potluck prune -q
    potluck backup f -q
    nothing_is_roots keys
    ends 0 as_user flock keys/default/lock potluck backup f
}

case_root_sets_a_vault_up_in_a_users_home() {
    needs root setpriv
    vault
    mkdir ann
    to_user ann sheet.txt
    export POTLUCK_HOME=$here/ann/share/potluck
    potluck vault recover --sheet sheet.txt --no-passphrase --name system
    ends 0 as_user potluck vault recover --sheet sheet.txt --no-passphrase
    ends 1 as_user test -r "$POTLUCK_HOME/system/device.key"
}

case_root_in_a_services_node() {
    needs root
    vault
    mkdir node2
    to_user node2
    for _ in first again; do
        potluck node join "$(potluck node invite --data node1)" --data node2 --listen "$loopback:4812" --http off
        nothing_is_roots node2
    done
    start 2
    eventually sees 2 2
    # The targets of links keep their owner.
    ln -s "$here/f" node2/store/link
    ln sheet.txt node2/store/name
    stop 2
    same "$(stat -c %u f f/a sheet.txt | uniq)" 0
    rm node2/store/{link,name}
    potluck node restore-key --data node2 <words.txt
    potluck node fsck node2
    potluck node store stats node2
    nothing_is_roots node2
}

case_what_root_has_left_before_is_named_with_the_way_out() {
    needs root setpriv
    vault
    potluck backup f -q
    to_user keys
    chown 0 keys/default/seen
    ends 1 as_user potluck snapshots
    says 'seen.*sudo chown -R 65534'
    stop 1
    to_user node1
    install -m 600 /dev/null node1/table
    ends 1 as_user potluck node run --data node1
    says 'table belongs to root.*sudo chown -R 65534'
}

case_an_unreadable_file_makes_no_backup_overdue() {
    needs root setpriv
    vault
    mkdir metrics
    to_user keys metrics
    install -m 600 f/a f/private
    printf '%s\n' 'metrics = "metrics/run.prom"' '[backup]' 'paths = "f"' >p.toml
    ends 3 as_user potluck run p.toml
    grep '^potluck_run_success_time_seconds' metrics/run.prom
    grep -F 'exit_code{profile="p",step="backup"} 3' metrics/run.prom
    grep -Fx 'potluck_run_unreadable_paths{profile="p"} 1' metrics/run.prom
}

case_a_disk_that_is_not_mounted_makes_a_backup_overdue() {
    vault
    cp -r f disk
    potluck backup f disk
    printf '%s\n' 'metrics = "run.prom"' '[backup]' 'paths = ["f", "disk"]' >p.toml
    for gone in disk/a disk; do
        rm -r $gone
        ends 3 potluck run p.toml
        ends 1 grep '^potluck_run_success' run.prom
    done
}

case_the_collector_can_read_the_metrics() {
    printf '%s\n' 'metrics = "run.prom"' 'name = "photos"' 'before = "false"' '[prune]' >p.toml
    umask 077
    ends 1 potluck run p.toml
    grep -F 'potluck_run_end_time_seconds{profile="photos"}' run.prom
    same "$(stat -c %a run.prom)" 644
    ends 1 grep '^potluck_run_success' run.prom
}

case_a_schedule_outlasts_an_upgrade() {
    ln -s "$(dirname "$(command -v potluck)")" current
    echo '[prune]' >p.toml
    for form in --cron --launchd ''; do
        ends 0 current/potluck schedule p.toml $form
        says "$here/current/potluck"
    done
    PATH=$here/current:$PATH ends 0 potluck schedule p.toml
    says "$here/current/potluck"
    cd current
    ends 0 ./potluck schedule "$here/p.toml"
    says "$here/current/potluck"
}

case_flags_go_into_a_file_that_exists() {
    mkdir node1 node2
    printf '%s\n' '# mine' 'capacity = "1GB" # for now' 'http = "off"' | tee node{1,2}/node.toml
    POTLUCK_HTTP=$loopback potluck node init --data node1 --listen "$loopback:4811" --capacity=2GB
    ends 1 potluck node init --data node1 --capacity 3GB
    printf '%s\n' '# mine' 'capacity = "2GB" # for now' 'http = "off"' "listen = \"$loopback:4811\"" |
        diff - node1/node.toml
    same "$(stat -c %a node1/node.toml)" 644
    start 1 --name Attic
    eventually sees 1 1
    joining=(potluck node join "$(potluck node invite --data node1)" --data node2 --listen "$loopback:4812")
    chmod a-w node2/node.toml
    ends 1 "${joining[@]}" --name attic
    says '--listen, --name cannot be kept'
    chmod u+w node2/node.toml
    "${joining[@]}" --name attic
    start 2
    eventually sees 2 2
    ends 0 potluck node status --data node2
    says '^name +"attic" \([0-9a-f]+\)$'
}

case_only_the_journal_gets_priorities() {
    potluck node init --data node1 --listen "$loopback:4811" --http off --capacity 250B
    echo damaged >node1/activity
    touch node1.log
    JOURNAL_STREAM=$(stat -c %d:%i node1.log) start 1
    eventually grep '^<6>INFO.*is running' node1.log
    eventually grep '^<4>WARN.*This node is full' node1.log
    stop 1
    JOURNAL_STREAM=1:1 start 1
    eventually grep '^[0-9].*INFO.*is running' node1.log
}
