# Closed pipes and signals. tests/life_sim.rs checks how long stopping takes.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

# unread STREAMS COMMAND...: runs it with `stdout`, `stderr` or both on a pipe whose reader is gone.
unread() {
    python3 -c 'import os, subprocess, sys
reader, pipe = os.pipe()
os.close(reader)
sys.exit(subprocess.run(sys.argv[2:], **dict.fromkeys(sys.argv[1].split(","), pipe)).returncode % 256)' "$@"
}

# ending COMMAND...: prints its exit code, or the name of the signal that has killed it. A shell shows both alike.
# The command's process id is in the file `pid`.
ending() {
    python3 -c 'import resource, signal, subprocess, sys
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for number in signal.SIGINT, signal.SIGQUIT, signal.SIGHUP:
    signal.signal(number, signal.SIG_DFL)
child = subprocess.Popen(sys.argv[1:], stdout=sys.stderr)
open("pid", "w").write(str(child.pid))
code = child.wait()
print(signal.Signals(-code).name if code < 0 else code)' "$@"
}

# profile LINE...: a profile with these lines, which backs `f` up.
profile() { printf '%s\n' "$@" '[backup]' "paths = ['$here/f']" >profile.toml; }

case_a_closed_pipe_changes_neither_the_work_nor_the_code() {
    needs python3
    vault
    potluck backup f
    ends 3 unread stdout potluck backup f absent
    ends 3 unread stdout,stderr potluck find absent
    unread stdout potluck put f/a a
    unread stdout potluck cat a
    ends 3 unread stdout potluck cat a absent
    unread stdout potluck dump latest /
    # These print without the command's screen.
    unread stdout,stderr potluck node invite --data node1 --vault
    ends 0 unread stdout potluck node show-key --data node1
    says 'could not be shown'

    profile "before = 'echo 1 && touch before'" "after = 'echo 2 >&2 && touch after'"
    unread stdout,stderr potluck run profile.toml
    ls before after
    same "$(potluck snapshots --json | wc -l)" 3
    same "$(potluck run -q profile.toml 2>&1 | xargs)" '1 2'

    unread stderr potluck put - dump --stdin-command 'echo dumping >&2 && echo rows'
    same "$(potluck cat dump)" rows

    head -c 1M /dev/urandom >f/large
    potluck backup f
    rm f/large
    potluck backup f
    unread stdout potluck forget --keep-last 1 --group-by nothing --prune
    [ "$(potluck stats --json | grep -oP '"node_bytes":\K\d+')" -lt 1000000 ]
    ends 1 eval 'potluck ls >/dev/full'
}

case_a_job_cleans_up_and_dies_by_its_signal() {
    local name
    needs python3
    vault
    head -c 3M /dev/urandom >film
    potluck put film film
    mkdir got
    ending potluck get film got/film --limit-download 16kB >ended &
    eventually eval 'ls -A got | grep .'
    kill -INT "$(<pid)"
    wait $!
    same "$(<ended)" SIGINT
    silent ls -A got

    for name in INT TERM HUP QUIT USR1; do
        profile "before = 'kill -$name \$PPID'" "after = 'echo \$POTLUCK_EXIT_CODE >after-$name'"
        same "$(ending potluck run profile.toml)" "SIG$name"
        same "$(<"after-$name")" 130
    done
    silent potluck snapshots --json

    printf '%s\n' "after = 'touch after'" '[backup]' "stdin-command = 'touch begun; exec sleep 600'" \
        "stop-timeout = '1s'" >profile.toml
    ending potluck run profile.toml >ended &
    eventually ls begun
    kill -HUP "$(<pid)"
    wait $!
    same "$(<ended)" SIGHUP
    ls after
}

case_a_job_that_is_blocked_dies_too_and_leaves_no_temporary_file() {
    needs python3
    vault
    # A file of this size is fetched while it is packed.
    head -c 17M /dev/urandom >f/film
    rm f/a
    potluck backup f
    mkdir out
    ending potluck dump latest "$here/f" --target out/f.tar --limit-download 50kB >ended &
    eventually eval 'ls -A out | grep .'
    # The case also passes without this pause, but the signal may then come before the packing blocks.
    sleep 1
    kill "$(<pid)"
    wait $!
    same "$(<ended)" SIGTERM
    silent ls -A out
}

case_after_finds_no_file_open_when_a_slow_upload_is_cut_off() {
    needs python3
    vault
    head -c 100M /dev/urandom >f/film
    profile "limit-upload = '50kB'" "after = 'ls -l /proc/\$PPID/fd >open'"
    echo "stop-timeout = '1s'" >>profile.toml
    ending potluck run profile.toml >ended &
    has_film_open() { [[ $(readlink "/proc/$(<pid)/fd/"*) == *f/film* ]]; }
    eventually has_film_open
    kill "$(<pid)"
    wait $!
    same "$(<ended)" SIGTERM
    # Otherwise it could not unmount the snapshot that `before` has made.
    ends 1 grep "$here/f" open
}

case_ctrl_c_at_a_passphrase_prompt_stops_the_script() {
    needs python3
    vault
    echo 'correct horse' >secret
    potluck vault passphrase --new-passphrase-file secret
    ends 130 python3 "$cases/terminal.py" Passphrase $'\003' -- bash -c 'potluck put f/a a; rm f/a; :'
    ls f/a
}

case_an_ignored_signal_stays_ignored_and_a_service_stops_cleanly() {
    local name
    needs python3
    vault
    profile "before = 'kill -HUP \$PPID'"
    same "$(ending nohup potluck run profile.toml)" 0
    same "$(potluck snapshots --json | wc -l)" 1

    stop 1
    for name in INT TERM; do
        ending potluck node run --data node1 >ended &
        eventually potluck ls
        kill -$name "$(<pid)"
        wait $!
        same "$(<ended)" 0
    done
}
