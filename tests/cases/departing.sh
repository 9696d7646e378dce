# Nodes on their way out: a leave without room, and delegates that are gone.

id_of() { potluck node status --data "node$1" | awk '$1 == "node" { print $2 }'; }
invites() { potluck node invite --data "node$1"; }
listed() { potluck cluster status >"$here.said" || true; says "$1"; }

# delegate N: the node may invite, and `$open` is an invite of it.
delegate() {
    eventually potluck node delegate "$(id_of "$1")" --data node1
    eventually invites "$1"
    open=$(invites "$1")
}

admits_nobody() {
    ends 1 invites "$1"
    says 'no right to invite'
    ends 1 potluck node join "$open" --data stranger
    says 'no right to invite'
}

case_a_delegate_that_has_left_admits_nobody() {
    export POTLUCK_SURVEY_INTERVAL=1s
    vault 3 --scheme 1+1
    delegate 3
    potluck node leave --data node3
    admits_nobody 3
    # The cluster's key has dismissed it, so the others refuse whatever its key still signs.
    eventually grep 'has lost the right to invite' node1.log
    ends 1 potluck node delegate "$(id_of 3)" --revoke --data node1
    says 'no right to invite'
}

case_a_delegate_survives_a_holiday_but_not_being_declared_lost() {
    export POTLUCK_SURVEY_INTERVAL=1s POTLUCK_LOST_AFTER=1s POTLUCK_REPAIR_LAZY_AFTER=1s
    vault 3 --scheme 1+1
    delegate 3
    id=$(id_of 3)
    stop 3
    eventually listed "${id::8} .* lost"
    start 3
    eventually listed "${id::8} .* up"
    eventually invites 3
    stop 3
    eventually potluck node lost "$id" --data node1
    start 3
    eventually sees 3 3
    eventually ends 1 invites 3
    admits_nobody 3
}
