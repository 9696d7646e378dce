# A mount beside other writers of its vault: the mount `m` is this device's, and `n` is another's.
source "$cases/mount.bash"

# two_mounts: both show the files of the folder `f`.
two_mounts() {
    potluck put -qr f/* /
    second_device
    mounted m --refresh 1s
    other mounted n --refresh 1s
}

# theirs_first: commits the changes of `n`, then those of the busy `m`, and waits until both show the same.
theirs_first() {
    other potluck mount --flush n
    ends 3 potluck stat busy
    rested
    rm m/busy
    potluck mount --flush m
    eventually diff -r m n
}

# shows PATH:LINE...: these are all lines of all files. The mark of a conflict copy is written as `!`.
shows() { same "$(cd m && grep -r '' | sed -E 's/ \(conflict [^)]+\)/!/' | sort | xargs)" "$*"; }

has_mode() { same "$(stat -c %a "$1")" "$2"; }

# The engine's tests of a volume check how soon, in virtual time.
case_changes_of_others_appear_within_the_refresh_time() {
    vault
    echo 1 | tee f/b >f/c
    potluck put -qr f/* /
    second_device
    other mounted n
    mounted m
    shows a:1 b:1 c:1
    [ ! -e m/d ]
    # Neither size nor time tells of this change.
    echo 2 >n/a
    touch -r f/a n/a
    mkdir n/d
    mv n/b n/d/
    chmod 600 n/c
    other potluck mount --flush n
    eventually shows a:2 c:1 d/b:1
    eventually has_mode m/c 600
}

case_open_files_keep_what_they_opened() {
    vault
    noise 5M >f/a
    noise 5M >f/b
    two_mounts
    exec 3<m/a 4<m/b
    head -c 100 <&3 >a
    echo new >n/a
    rm n/b
    other potluck mount --flush n
    eventually holds m/a new
    eventually test ! -e m/b
    cat <&3 >>a
    cmp a f/a
    cmp - f/b <&4
}

case_both_versions_of_a_file_stay() {
    vault
    two_mounts
    busy m
    echo ours | tee m/a >m/new.txt
    echo theirs | tee n/a >n/new.txt
    echo equal | tee m/same >n/same
    theirs_first
    shows a!:theirs a:ours new!.txt:theirs new.txt:ours same:equal
    grep 'new (conflict' m.log
}

case_a_conflict_copy_names_its_writer_and_both_are_told() {
    needs root
    vault
    second_device
    mkdir n
    other unshare --uts sh -c 'hostname desk && exec potluck mount n --refresh 1s' >n.log 2>&1 &
    eventually mountpoint n
    mounted m --refresh 1s
    busy m
    echo ours >m/plan
    echo theirs >n/plan
    other potluck mount --flush n
    potluck put f/a between
    theirs_first
    holds m/plan\ \(conflict\ desk\ * theirs
    for log in m.log n.log; do eventually grep 'two devices changed plan' $log; done
    same "$(grep -c 'two devices' m.log)" 1
    eventually eval "grep 'two computers changed plan, and one version is kept as plan (conflict desk' <(potluck status 2>&1)"
    rm m/plan\ \(conflict*
    potluck mount --flush m
    potluck status >status 2>&1 || true
    same "$(grep -c 'two computers' status)" 0
}

case_a_change_beats_a_removal_and_a_new_mode() {
    vault
    mkdir f/d
    echo 1 | tee f/b f/c f/d/old >f/e
    two_mounts
    busy m
    rm -r m/a n/b m/d
    chmod 600 m/c
    mv m/e m/moved
    echo ours >m/b
    echo theirs | tee n/a n/c n/d/new >n/e
    theirs_first
    shows a:theirs b:ours c:theirs d/new:theirs moved:theirs
    has_mode m/c 644
}

case_the_later_commit_decides_the_metadata() {
    vault
    two_mounts
    busy m
    chmod 600 m/a
    chmod 755 n/a
    theirs_first
    shows a:1
    eventually has_mode n/a 600
}

case_a_file_gives_way_to_a_folder() {
    vault
    two_mounts
    busy m
    mkdir m/b n/c
    echo ours | tee m/b/in >m/c
    echo theirs | tee n/b >n/c/in
    theirs_first
    shows a:1 b!:theirs b/in:ours c!:ours c/in:theirs
}

case_a_write_to_a_replaced_open_file_is_kept() {
    vault
    mkdir f/d
    echo 1 >f/d/b
    two_mounts
    exec 3>>m/a 4>>m/d/b
    echo theirs >n/a
    rm -r n/d
    other potluck mount --flush n
    eventually shows a:theirs
    echo ours >&3
    echo ours >&4
    potluck mount --flush m
    eventually diff -r m n
    shows a!:1 a!:ours a:theirs d/b:1 d/b:ours
}

case_a_database_that_is_open_on_two_computers_is_never_mixed() {
    vault
    two_mounts
    calls <<'SCRIPT'
import glob, sqlite3, subprocess, time
def flush(folder, *home): subprocess.run(["potluck", "mount", "--flush", folder, *home], check=True)
def add(base, who): base.executemany("insert into t values (?, randomblob(200))", [(who,)] * 100); base.commit()
def until(holds):
    while not holds(): time.sleep(0.1)
def rows(path):
    base = sqlite3.connect(path)
    assert base.execute("pragma integrity_check").fetchall() == [("ok",)]
    return dict(base.execute("select who, count(*) from t group by who"))

left_open = sqlite3.connect("m/a.db")
left_open.executescript("pragma journal_mode=wal; create table t (who, a); create index i on t (a)")
add(left_open, "both")
flush("m")
until(lambda: os.path.exists("n/a.db-wal") and os.path.getsize("n/a.db-wal") == os.path.getsize("m/a.db-wal"))
elsewhere = sqlite3.connect("n/a.db")
add(elsewhere, "theirs")
elsewhere.close()
flush("n", "--home", "other")
open("n/later", "w").close()
flush("n", "--home", "other")
until(lambda: os.path.exists("m/later"))
add(left_open, "ours")
left_open.close()
flush("m")
assert rows("m/a.db") == {"both": 100, "ours": 100}
assert [rows(copy) for copy in glob.glob("m/a (conflict *).db")] == [{"both": 100, "theirs": 100}]

# Closing a connection that has only read deletes its journals by name.
for name, first_query in [("b", "select * from t"), ("c", None)]:
    created = sqlite3.connect(f"m/{name}.db")
    created.executescript("pragma journal_mode=wal; create table t (who, a)")
    created.close()
    reader = sqlite3.connect(f"m/{name}.db")
    if first_query: reader.execute(first_query).fetchall()
    open(f"m/{name}.first", "w").close()
    flush("m")
    until(lambda: os.path.exists(f"n/{name}.first"))
    writer = sqlite3.connect(f"n/{name}.db")
    add(writer, "theirs")
    open(f"n/{name}.second", "w").close()
    flush("n", "--home", "other")
    until(lambda: os.path.exists(f"m/{name}.second"))
    reader.execute("select * from t").fetchall()
    reader.close()
    flush("m")
    assert rows(f"m/{name}.db") == {"theirs": 100}
    writer.close()
SCRIPT
}

case_commits_at_the_same_time_lose_nothing() {
    vault
    two_mounts
    # A second mount of the same device counts as another writer.
    mounted o --refresh 1s
    writes() {
        for round in $(seq 8); do
            echo "$1$round" | tee -a "$1/own-$1" >>"$1/shared$round"
            potluck mount --flush "$1"
        done
    }
    other writes n &
    second=$!
    writes o &
    writes m
    wait $!
    wait $second
    eventually diff -r m n
    eventually diff -r m o
    same "$(cat m/own* | xargs)" "$(echo {m,n,o}{1..8})"
    same "$(sort -u m/shared* | xargs)" "$(echo {m,n,o}{1..8})"
}

# own_files ROUNDS FOLDER...: all these mounts commit at once. Each changes, creates and removes only its own files.
own_files() {
    local name writer writers=() left=a
    for name in "${@:2}"; do
        for round in $(seq "$1"); do
            [ "$name" != n ] || POTLUCK_HOME=$here/other
            echo $((round % 2)) | tee "$name/$name" >"$name/$name$round"
            rm -f "$name/$name$((round - 1))"
            potluck mount --flush "$name"
            holds "$name/$name" $((round % 2))
        done &
        writers+=($!) left+=" $name $name$1"
    done
    for writer in "${writers[@]}"; do wait "$writer"; done
    same "$(potluck ls | xargs)" "$left"
}

case_writers_of_different_files_never_conflict() {
    vault
    two_mounts
    own_files 30 m n
}

# long/mount.sh goes on from here, with the two open files.
case_a_prune_spares_staged_changes() {
    vault
    for name in appended moved open removed waste; do noise 2M >f/$name; done
    potluck put -qr f d
    second_device
    mounted m --refresh 1s
    busy m
    exec 3<m/d/open 4<m/d/waste
    for folder in f m/d; do
        echo line | tee -a $folder/appended >>$folder/removed
        mv $folder/moved $folder/renamed
    done
    rm f/waste
    other potluck rm d/waste d/removed
    other potluck prune --max-unused 0
    ends 3 potluck stat busy
    rested
    potluck mount --flush m
    other potluck prune --max-unused 0
    potluck check --read-data
    potluck get -qr d copy
    diff -r f copy
}
