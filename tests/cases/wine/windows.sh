# The program for Windows under Wine, beside the one for Linux. tests/windows runs these.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

# boot: a machine of this case's own, whose drive C is the folder `c`.
boot() {
    mkdir -p machine/dosdevices c/{Photos,ProgramData,'Program Files'} "c/users/$(id -un)"/{Temp,AppData/Local/Temp}
    cp "$WINEPREFIX"/{*.reg,.update-timestamp} machine
    ln -s "$WINEPREFIX/drive_c/windows" c/windows
    ln -s "$EXE" c/potluck.exe
    ln -s ../c machine/drive_c
    ln -s ../../c machine/dosdevices/c:
    WINEPREFIX=$here/machine user=c/users/$(id -un)
    trap 'wineserver --kill || true' EXIT
    power_on
}
power_on() {
    wineserver --persistent
    there wineboot >boot.log 2>&1
}
there() { env -C "$here/c" -u POTLUCK_HOME wine "$@"; }
win() { there 'C:\potluck.exe' "$@"; }
shows() { [[ $("${@:2}") =~ $1 ]]; }
call() { curl -sS --fail-with-body --oauth2-bearer "$secret" -d "$1" "${address%#*}call"; }

# The node's service listens on the default port, so such cases take turns.
takes_port() { exec 9>"$WINEPREFIX/port.lock" && flock 9; }

# A vault on a Linux node, which both systems can open.
shared_vault() {
    vault 1
    boot
    cp sheet.txt c
    win vault recover --sheet sheet.txt --no-passphrase
}

case_join_installs_a_service_an_agent_and_a_page_and_leave_removes_them() {
    local address secret logon='HKCU\Software\Microsoft\Windows\CurrentVersion\Run' token
    takes_port
    vault 3
    boot
    token=$(potluck node invite --data node1 --both --zone bob)
    mkdir -p "$user/Pictures"
    echo cat | tee "$user"/{Pictures/cat.jpg,AppData/Local/Temp/litter}
    touch c/netsh.fails
    ends 1 win join "$token" --yes --sheet sheet.txt
    says 'service is not installed.*netsh'
    rm c/netsh.{fails,log}
    there sc delete potluck-node
    win join "$token" --yes --no-lock --sheet sheet.txt | cat
    win join --yes --space 3GB --no-backup
    same "$(grep '|add|' c/netsh.log)" \
        "$(printf 'advfirewall|firewall|add|rule|name=potluck-node|dir=in|action=allow|protocol=%s|program=%s\n' \
            UDP 'C:\Program Files\Potluck\potluck.exe' TCP 'C:\Program Files\Potluck\potluck.exe')"
    test -f "$user/AppData/Local/potluck/default/device.key"
    shows 'Potluck.potluck.exe" --home .* agent start' there reg query "$logon"
    ends 0 win ls -R --snapshot latest
    says 'C/users/.*/Pictures/cat.jpg'
    never_says 'litter|device.key'
    ends 0 win node doctor
    says 'The service runs, and starts with the machine'
    says 'warning: The firewall'

    wineserver --kill
    wineserver --wait
    power_on
    eventually shows '4 up of' win node status
    # Wine runs no program at logon.
    there 'C:\Program Files\Potluck\potluck.exe' agent start
    echo dog >"$user/Pictures/dog.jpg"
    win agent now
    eventually shows dog.jpg win ls -R --snapshot latest

    address=$(win open --print)
    shows '<title>' curl -sf "${address%#*}"
    secret=$(curl -sf -X POST --oauth2-bearer "${address#*=}" "${address%#*}enter")
    shows '"Pictures".*"/C/users/' call '{"call": "folders"}'
    shows '\["C"\]' call '{"call": "folders", "path": "/"}'
    shows '"folders":\["/C/users/' call '{"call": "settings"}'

    win leave --yes
    same "$(tail -n 1 c/netsh.log)" 'advfirewall|firewall|delete|rule|name=potluck-node'
    test ! -e c/ProgramData/Potluck
    ends 0 there reg query "$logon"
    never_says potluck
    ends 1 there reg query 'HKLM\System\CurrentControlSet\Services\potluck-node'
}

# browses STORY [WORD...]: Chromium opens the Windows program's page, and does what tests/browser/ways.js has.
browses() { node "$cases/../browser/ways.js" "$1" "$(win open --print | tr -d '\r')" "${@:2}"; }

case_the_page_sets_a_computer_up_and_replaces_it() {
    local n new_prefix=$WINEPREFIX
    needs node chromium
    takes_port
    vault 3
    # Machines that share a name are shown with their ids.
    for n in 1 2 3; do
        stop $n
        start $n --name friend$n
    done
    for n in 1 2 3; do eventually sees $n 3; done
    boot
    mkdir "$user/Pictures"
    echo cat >"$user/Pictures/cat.jpg"
    browses joins "$(potluck node invite --data node1 --both --zone bob)" Pictures >words.txt
    eventually shows '4 up of' win node status
    eventually shows cat.jpg win ls -R --snapshot latest

    wineserver --kill
    wineserver --wait
    rm -r c machine
    WINEPREFIX=$new_prefix
    boot
    browses recovers "$(<words.txt)" "$loopback:4811"
    same "$(<"$user/Pictures/cat.jpg")" cat
    eventually shows '"host".*"host"' win snapshots --json
}

case_the_page_brings_a_linux_computers_files_back() {
    needs node chromium
    vault 1
    mkdir -p ann/Photos
    echo cat >'ann/Photos/cat: the first.jpg'
    HOME=$here/ann potluck backup ann/Photos
    boot
    browses recovers "$(grep -oE '[0-9]+\. [a-z]+' sheet.txt | sort -n | cut -d' ' -f2 | xargs)" "$loopback:4811"
    same "$(find "$user" -name 'cat%3A the first.jpg' -exec cat {} +)" cat
}

case_the_demo_runs() {
    boot
    cp -r "$cases" c/Photos
    win demo Photos
}

case_nodes_of_both_systems_repair_each_other() {
    # Wine answers from this address, whichever of loopback is bound.
    local n loopback=127.0.0.1
    vault 1
    boot
    runs() { env -C c wine potluck.exe node run --data "node$1" >>"node$1.log" 2>&1 & }
    for n in 2 3; do
        win node join "$(potluck node invite --data node1 --zone "z$n")" --data node$n --listen "$loopback:481$n" \
            --http off --capacity 5GB
        runs $n
    done
    eventually sees 1 3
    potluck vault scheme 2+1
    potluck vault recode --prune
    head -c 20M /dev/urandom >f/large
    potluck put f/large large
    potluck check
    kill -9 $!
    wait $! || true
    rm -r c/node3/store
    win node fsck --new-store node3
    runs 3
    eventually potluck check
    stop 1
    potluck cat large | cmp - f/large
    rm -r node1/store
    potluck node fsck --new-store node1
    start 1
    eventually potluck check
    potluck check --read-data
}

case_a_backup_from_windows_restores_on_both() {
    local deep
    shared_vault
    deep=c/Photos$(printf '/%060d' 1 2 3 4 5 6)
    mkdir -p "$deep" c/Photos/{empty,Cache}
    head -c 20M /dev/urandom >"$deep/large"
    seq 1000 | tee c/Photos/{'Grüße 😀.txt',hidden,guarded,Cache/a,b.TMP} >/dev/null
    touch -d '2020-01-02 03:04:05.1234567' c/Photos/hidden
    there attrib +h 'Photos\hidden'
    there attrib +s 'Photos\hidden'
    there attrib +r 'Photos\guarded'
    win backup 'c:\Photos' --exclude 'C:\Photos\cache' --exclude '*.tmp'
    rm -r c/Photos/{Cache,b.TMP}
    potluck restore latest --target back
    diff -r {c,back/C}/Photos
    win restore latest 'C:\Photos' --target back --verify
    diff -r {c,c/back/C}/Photos
    same "$(stat -c %y {c,back/C,c/back/C}/Photos/hidden | uniq)" '2020-01-02 03:04:05.123456700 +0000'
    shows '^[A ]*S *H|^[A ]*H *S' there attrib 'back\C\Photos\hidden'
    shows '^[A ]*R' there attrib 'back\C\Photos\guarded'
    same "$(stat -c %a back/C/Photos/guarded)" 400

    # Only the change time shows this.
    seq 1000 | tac | tee c/Photos/{hidden,guarded} >/dev/null
    touch -r back/C/Photos/hidden c/Photos/hidden
    win backup Photos
    win restore latest --target back
    diff -r {c,c/back/C}/Photos
    shows '"changed":0' win backup Photos --json
    rm -r c/Photos
    win restore latest --target /
    diff -r {c,c/back/C}/Photos
}

case_paths_are_taken_as_windows_users_type_them() {
    shared_vault
    echo cat >c/Photos/Ärger.jpg
    win backup Photos
    win put -r Photos 'docs\pics'
    mv c/{Photos,Other}
    win backup Other
    win restore latest 'c:\photos\ärger.JPG' --flat --target back
    diff -r c/{Other,back}
    same "$(win cat --snapshot latest 'C:\Photos\Ärger.jpg')" cat
    shows Photos/Ärger win find 'ärger*'
    win mv 'Docs\pics' 'docs\old'
    same "$(potluck cat docs/old/Ärger.jpg)" cat
    win rm -r 'docs\OLD'
    ends 3 potluck ls docs/old
    ends 2 win restore latest --target 'C:\My Out"'
    says 'drop that backslash'
}

case_no_name_from_linux_leaves_the_target_or_replaces_another() {
    local name
    shared_vault
    for name in '..\..\outside' 'C:\outside' 'a:b' 'a%3Ab' nul con.txt 'a.' 'a ' A $'caf\xe9' $'a\nb' '?'; do
        echo "$name" >"f/$name"
    done
    mkdir f/{'.. ',dir,DIR}
    for name in '.. ' dir DIR; do echo "$name" >"f/$name/outside"; done
    sums() { find "$1" -type f -exec md5sum -z {} + | cut -z -c -32 | sort -z | md5sum; }
    potluck backup f
    potluck put -r f f
    win restore latest --target back >said 2>&1
    grep 'is restored as' said
    win get -r f got
    same "$(sums c/back) $(sums c/got)" "$(sums f) $(sums f)"
    ends 0 win get 'f/C:\outside' Photos
    says 'cannot hold its name'
    cmp 'f/C:\outside' c/Photos/C%3A%5Coutside
    test ! -e c/outside
}

case_a_locked_file_keeps_its_last_version_and_is_named_once() {
    shared_vault
    echo old >c/Photos/mail.pst
    win backup Photos
    echo newer >c/Photos/mail.pst
    there hold 'Photos\mail.pst' held &
    eventually test -d c/held
    ends 3 win backup Photos
    says mail.pst
    ends 0 win backup Photos
    never_says mail.pst
    says 'still in use and not read: 1 file'
    same "$(win dump latest 'Photos\mail.pst')" old
    rmdir c/held
    wait $!
    win backup Photos
    same "$(potluck dump latest /C/Photos/mail.pst)" newer
}

case_webdav_is_the_drive_and_ctrl_c_ends_it() {
    local id secret
    shared_vault
    ends 2 win mount Photos
    says 'drive letter'
    read -r _ id _ secret <<<"$(win serve key add -q explorer | xargs)"
    env -C c -u POTLUCK_HOME wine potluck.exe serve webdav --listen "$loopback" >served 2>&1 &
    eventually curl -sf -u "$id:$secret" -T f/a "http://$loopback:4852/a"
    same "$(potluck cat a)" 1
    kill -INT $!
    wait $!
}

case_a_console_has_prompts_and_a_node_without_a_service_stops() {
    boot
    # Wine makes the terminal raw only after the first question, and wants a carriage return.
    env -C c -u POTLUCK_HOME python3 "$cases/terminal.py" 'your name' $'Ann\r' 'Which folders' $'Photos\r' \
        'until then' $'1\r' 'GB]:' $'1GB\r' -- sh -c 'stty raw -echo &&
        wine potluck.exe found --no-service --sheet sheet.txt --lock --listen 127.0.0.1:4821 --http off &&
        touch founded' >shown &
    # Under Wine, the node and the agent keep that terminal open.
    eventually test -e c/founded
    shows '/C/Photos' win snapshots
    win leave --yes --force
    ends 1 win node status
    wait $!
    grep -aF $'\e[2mnode' shown
}
