# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

# Stand-ins for systemd, over private copies of the system's folders. `tests/packages` tries the real one.
fake_systemd() {
    needs root mounts
    for folder in /etc /var/lib /usr/local/bin; do
        mkdir -p "layers$folder/"{upper,own}
        mount -t overlay overlay -o "lowerdir=$folder,upperdir=$here/layers$folder/upper,workdir=$here/layers$folder/own" \
            "$folder" || skip "needs overlay mounts"
    done
    if [ -e /var/lib/potluck ] || [ -e /lib/systemd/system/potluck-node.service ]; then
        skip "needs a machine without a node"
    fi
    mount -t tmpfs run /run
    mkdir -p /run/systemd/system bin
    cat >bin/systemctl <<SCRIPT
#!/usr/bin/env bash
echo "\${0##*/} \$*" >>"$here/calls"
case "\${0##*/} \$*" in
systemd-sysusers*) echo 'potluck:x:4701:4701::/:/bin/false' >>/etc/passwd && echo 'potluck:x:4701:' >>/etc/group ;;
'systemctl restart potluck-node.service')
    source <(sed -n 's/^Environment=/export /p; s/^ExecStart=\(.*\)/line="\1"/p' /etc/systemd/system/potluck-node.service)
    setpriv --reuid=4701 --regid=4701 --clear-groups \$line </dev/null >"$here/node.log" 2>&1 &
    echo \$! >"$here/node.pid" ;;
'systemctl --user start potluck-agent')
    eval "\$(sed -n 's/^ExecStart=//p' ~/.config/systemd/user/potluck-agent.service)" </dev/null >"$here/agent.log" 2>&1 & ;;
'systemctl disable --now potluck-node.service') kill "\$(<"$here/node.pid")" && flock /var/lib/potluck/lock true ;;
esac
SCRIPT
    chmod +x bin/systemctl
    for name in systemd-sysusers loginctl sysctl; do ln -s systemctl "bin/$name"; done
    export PATH=$here/bin:$PATH
    unset SUDO_USER
}
