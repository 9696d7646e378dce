# Running database servers are gaps, and the manual's dumps bring their data back.
#   tests/cases/run PROGRAM long/databases
# Needs Debian's postgresql, mariadb-server-core and mariadb-client. The servers listen only on sockets in `$here`.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

prepare() {
    vault
    mkdir f/db new sockets
    chown 65534 f/db new sockets
}

# is_a_gap_until_dumped COMMAND: it writes f/dump.sql, which comes back as `back.sql`.
is_a_gap_until_dumped() {
    potluck backup f
    ends 3 potluck gaps
    says 'f/db: 1 database'
    printf 'before = "%s"\n[backup]\npaths = ["%s"]\nexclude-path = ["%s"]\n' "$1" "$here/f" "$here/f/db" >dump.toml
    potluck run dump.toml
    ends 0 potluck gaps
    potluck dump latest "$here/f/dump.sql" >back.sql
}

is_no_gap_once_stopped() {
    eventually test ! -e "f/db/$1"
    potluck backup f
    ends 0 potluck gaps
}

start_postgres() {
    as_user initdb --no-sync --auth trust "$1"
    as_user postgres -D "$1" -k "$PGHOST" -h '' &
    eventually pg_isready
}

case_postgresql() {
    local tools=(/usr/lib/postgresql/*/bin)
    export PATH=${tools[-1]}:$PATH PGHOST=$here/sockets PGUSER=nobody PGDATABASE=postgres
    needs root initdb
    prepare
    start_postgres f/db
    psql -c 'create table photo as select 42 as id'
    is_a_gap_until_dumped "pg_dumpall --file $here/f/dump.sql"
    as_user pg_ctl -D f/db stop
    is_no_gap_once_stopped postmaster.pid
    start_postgres new
    psql <back.sql
    same "$(psql -Atc 'select id from photo')" 42
    as_user pg_ctl -D new stop
}

start_mariadb() {
    local options=(--no-defaults "--datadir=$here/$1" --innodb-log-file-size=4M)
    as_user mariadb-install-db "${options[@]}" --skip-name-resolve
    as_user mariadbd "${options[@]}" --skip-networking "--socket=$here/sockets/maria" "--pid-file=$here/sockets/pid" &
    eventually mariadb -e 'select 1'
}

case_mariadb() {
    needs root mariadbd mariadb-install-db mariadb-dump
    prepare
    printf '[client]\nsocket = %s\n' "$here/sockets/maria" >.my.cnf
    start_mariadb f/db
    mariadb -e 'create database album; create table album.photo as select 42 as id'
    is_a_gap_until_dumped "mariadb-dump --all-databases --single-transaction --result-file=$here/f/dump.sql"
    mariadb -e shutdown
    wait $!
    is_no_gap_once_stopped ibtmp1
    start_mariadb new
    mariadb <back.sql
    same "$(mariadb -Ne 'select id from album.photo')" 42
}
