# Long jobs keep the machine from idle sleep. The bus is real; the desktop and the power supply are the case's own.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

# laptop: a vault on a machine with a bus and a full battery.
laptop() {
    needs mounts dbus-daemon
    /usr/bin/python3 -c 'import jeepney' || skip "needs python3-jeepney"
    mount -t tmpfs none /sys/class
    mkdir -p /sys/class/power_supply/BAT0 sockets
    export XDG_RUNTIME_DIR=$here/sockets
    [ ! -d /tmp/.X11-unix ] || mount -t tmpfs none /tmp/.X11-unix
    dbus-daemon --session --address "$DBUS_SESSION_BUS_ADDRESS" --print-address >address &
    vault
    eventually test -s address
    DBUS_SESSION_BUS_ADDRESS=$(<address)
}
battery() { echo "$1" >/sys/class/power_supply/BAT0/status; }

# logs_in SERVICE...
logs_in() {
    /usr/bin/python3 "$cases/desktop.py" "$@" >heard &
    desktop=$!
    eventually grep ready heard
}
last_heard() { [[ $(tail -n 1 heard) =~ $1 ]]; }

# works: a job that lasts until it is killed.
works() {
    potluck put - endless < <(sleep infinity) &
    job=$!
}

case_each_long_job_asks_gnome_until_it_is_killed() {
    laptop
    head -c 3M /dev/urandom >f/photo
    potluck backup -q f
    potluck put f/photo photo
    head -c 3M /dev/urandom >f/film
    printf '[backup]\npaths = ["%s"]\n' "$here/f" >keys/default/nightly.toml
    logs_in org.gnome.SessionManager
    potluck snapshots
    last_heard ready
    for line in 'restore --target out' 'get photo' 'copy c' 'check --read-data' 'backup f' 'agent work'; do
        read -ra words <<<"$line"
        potluck --limit-upload 100kB --limit-download 100kB "${words[@]}" &
        # 4 is the flag against suspending alone, which lets the screen lock.
        eventually last_heard '^held /org/gnome/SessionManager org.gnome.SessionManager susu Potluck 0 .* 4$'
        kill -9 $!
        eventually last_heard released
    done
}

case_the_request_follows_the_mains_and_a_new_login() {
    DBUS_SESSION_BUS_ADDRESS=unix:abstract=$here/the%20bus
    laptop
    logs_in org.freedesktop.PowerManagement
    works
    eventually last_heard '^held /org/freedesktop/PowerManagement/Inhibit org.freedesktop.PowerManagement.Inhibit ss '
    battery Discharging
    eventually last_heard released
    battery Charging
    eventually last_heard held
    kill $desktop
    wait $desktop || true
    logs_in org.freedesktop.PowerManagement
    eventually last_heard held
}

# has_logind: its requests go into the file `heard` too.
has_logind() {
    mkdir bin
    cat >bin/systemd-inhibit <<'PROGRAM'
#!/bin/bash
echo "held $1" >>~/heard
"${@: -1}"
echo released >>~/heard
PROGRAM
    chmod +x bin/systemd-inhibit
    PATH=$here/bin:$PATH
}

case_without_a_desktop_logind_is_asked_and_nothing_outlives_the_job() {
    laptop
    has_logind
    works
    eventually last_heard '^held --what=idle$'
    kill -9 $job
    eventually last_heard released
}

case_a_login_to_sway_ends_the_request_so_that_the_screen_locks() {
    laptop
    has_logind
    works
    eventually last_heard '^held --what=idle$'
    keeper=$(pgrep --parent $job systemd-inhibit)
    touch sockets/wayland-1
    eventually test ! -e "/proc/$keeper"
    rm sockets/wayland-1
    eventually last_heard '^held --what=idle$'
    eventually pgrep --parent $job systemd-inhibit
}

case_xfce_is_not_asked_as_it_would_keep_the_screen_on() {
    laptop
    has_logind
    logs_in org.xfce.PowerManager org.freedesktop.PowerManagement
    touch sockets/wayland-1
    RUST_LOG=warn works 2>log
    eventually grep 'would also keep its screen unlocked' log
    last_heard ready
}
