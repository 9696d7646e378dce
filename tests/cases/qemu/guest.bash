# A Debian guest under qemu at 192.0.2.2, and its friends at 192.0.2.1. tests/machine builds the guest's disk.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

# patiently COMMAND...: it succeeds within 20 minutes. Emulation is slow, and each try takes time from the guest.
patiently() {
    local - deadline=$((SECONDS + 1200))
    set +x
    until "$@" >"$here.said" 2>&1; do
        [ $SECONDS -lt $deadline ] || { tail -n 10 "$here.said" && return 1; }
        sleep 3
    done
}

# ---- the friends -----------------------------------------------------------------------------------------------------

friend() { HOME=$here/$1 POTLUCK_HOME=$here/$1/keys potluck "${@:2}"; }
club_has_up() { [[ $(friend bob node status) == *"$1 up of"* ]]; }

# The friends' nodes and agents have left this process group.
end_friends() {
    local name
    for name in bob cat dan; do
        friend $name agent stop || true
        kill -9 "$(<"$here/$name/keys/.node.pid")" || true
    done
}

club() {
    local name port=4801 way=(found)
    ip link set lo up
    ip tuntap add line mode tap
    ip address add 192.0.2.1/24 dev line
    ip link set line up
    trap '{ set +x; end_friends; } >/dev/null 2>&1' EXIT
    for name in bob cat dan; do
        mkdir $name
        [ $name = bob ] || way=(join "$(friend bob invite $name)")
        friend $name "${way[@]}" --yes --no-service --no-folders --name $name --space 5GB --http off \
            --listen 192.0.2.1:$((port++)) --sheet $name.txt
    done
}

# ---- the guest -------------------------------------------------------------------------------------------------------

# login USER LINE: runs a line of shell in a session of that user.
login() {
    ssh -F none -i "$GUEST/key" -o BatchMode=yes -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null \
        -o LogLevel=error -o ConnectTimeout=60 -o ServerAliveInterval=30 -o KexAlgorithms=curve25519-sha256 \
        "$1@192.0.2.2" "set -euo pipefail; export POTLUCK_DHT_BOOTSTRAP=; $2"
}
ann() { login ann "$*"; }
root() { login root "$*"; }

# hardware COMMAND: gives a command to qemu's monitor.
hardware() { echo "$*" >monitor.in; }

# A computer with a fresh Debian.
new_guest() {
    qemu-img create -q -f qcow2 -b "$GUEST/disk" -F raw disk
    power_on
}

power_on() {
    [ -e monitor.in ] || { mkfifo monitor.in && touch monitor.out; }
    qemu-system-x86_64 -accel tcg -cpu max -m 1024 -nodefaults -display none -serial file:console.log \
        -monitor pipe:monitor -kernel "$GUEST/kernel" -initrd "$GUEST/initrd" \
        -append 'root=/dev/vda rw console=ttyS0 net.ifnames=0 mitigations=off systemd.setenv=POTLUCK_DHT_BOOTSTRAP=' \
        -drive file=disk,if=virtio,cache=unsafe -device qemu-xhci -device virtio-rng-pci \
        -nic tap,ifname=line,script=no,downscript=no,model=virtio-net-pci >qemu.log 2>&1 &
    echo $! >qemu.pid
    patiently root true
}

is_off() { ! kill -0 "$(<qemu.pid)"; }

# The guest loses all that its kernel has not handed to the disk.
cut_power() {
    kill -9 "$(<qemu.pid)"
    eventually is_off
}

restart() {
    root 'systemd-run --quiet --on-active=1 --timer-property=AccuracySec=1s systemctl poweroff'
    patiently is_off
    power_on
}

install_deb() { root 'cat >/opt/potluck.deb; dpkg --install /opt/potluck.deb' <"$1"; }
released_file() { git -C "$cases" -c safe.directory='*' show "$1:$2"; }

# ---- the member ------------------------------------------------------------------------------------------------------

# new_photos FOLDER COUNT: that many files of 2 MB.
new_photos() { ann "mkdir -p $1; for n in \$(seq $2); do head -c 2M /dev/urandom >$1/\$n.jpg; done; sync"; }
sums() { ann "cd $1; find . -type f | sort | xargs sha256sum"; }
has_backed_up() { ann "potluck dump latest ~/$1 | cmp - $1"; }

backs_up() {
    ann 'date +%s%N >Pictures/note; sync; potluck agent now'
    patiently has_backed_up Pictures/note
}

restores() {
    ann 'potluck restore latest ~/Pictures --target /var/tmp/back'
    # shellcheck disable=SC2016 # The guest's shell expands it.
    ann 'diff -r Pictures "$(find /var/tmp/back -name Pictures)"; rm -r /var/tmp/back'
}

# The answer is Yes, and the kernel has killed nothing for lack of memory.
is_well() {
    patiently club_has_up 4
    patiently ann 'potluck status | sed -n 1,3p | grep -w Yes'
    root 'grep -x "oom_kill 0" /proc/vmstat'
}

joins() {
    new_photos Pictures/first 3
    ann "potluck join $(friend bob invite ann) --yes --lock --sheet /var/tmp/sheet.txt"
    ann 'cat /var/tmp/sheet.txt; rm /var/tmp/sheet.txt' >sheet.txt
    patiently has_backed_up Pictures/first/3.jpg
}
