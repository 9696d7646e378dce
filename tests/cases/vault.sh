# A vault as a whole: recovery, devices, space, and the wording of messages.

# half_needed MIB: stores MIB mebibytes, then makes every other one unneeded.
half_needed() {
    head -c "$1M" /dev/urandom | split -d -a 3 -b 1M - f/
    potluck backup f -q
    rm f/*[02468]
    potluck backup f -q
    potluck forget --keep-last 1 -q
}

case_a_vault_just_below_its_quota_is_pruned() {
    vault
    half_needed 160
    quota 170MiB
    ends 0 potluck prune
    says 'next prune'
    potluck check --read-data
}

case_a_vault_on_full_disks_is_pruned() {
    vault
    half_needed 160
    stop 1
    start 1 --capacity 220MiB
    eventually sees 1 1
    ends 0 potluck prune
    says 'next prune'
    potluck check --read-data
}

case_a_deleted_vault_sends_its_readers_away_too() {
    vault
    potluck vault join "$(potluck device add friend --may read -q)" --home friend --no-passphrase
    potluck vault delete --yes
    potluck put f/a secret
    ends 4 potluck cat secret --home friend
}

case_time_left_counts_what_is_still_to_be_sent() {
    vault
    head -c 30M /dev/urandom >f/b
    ends 0 potluck backup f --limit-upload 4MB --json
    says '"seconds_left":[3-7]'
}

case_after_a_fire_the_snapshots_are_named() {
    vault
    potluck backup f -q
    potluck backup f -q --host kitchen
    # A guest's snapshot is newer, but the owner's 'latest' passes it over.
    potluck vault join "$(potluck device add nas -q)" --home nas --no-passphrase
    potluck backup f -q --home nas --host nas
    token=$(potluck device add friend --may read -q)
    rm -r keys
    for command in "recover --sheet sheet.txt --no-passphrase" status "join $token --home friend --no-passphrase"; do
        ends 0 potluck vault $command
        says '3 snapshots'
        [[ $command == join* ]] || says 'snapshot .* by kitchen'
        says 'potluck restore latest --target FOLDER'
        never_says '0 entries'
    done
    potluck restore latest --target back
    cmp f/a "back$here/f/a"
}

# The output has no synonym for "cluster" or "shard", and does not mention head replicas, which concern only operators.
uses_standard_terms() { ! grep -qaiE 'club|piece|replica' "$here.said"; }

case_everyday_commands_use_the_standard_terms() {
    vault 4 --scheme 1+3
    potluck backup f -q
    stop 4
    for command in "backup f" check stats "prune -n" prune "vault status" "vault scheme" "vault recode"; do
        ends 0 potluck $command
        uses_standard_terms
        ends 0 potluck $command --help
        uses_standard_terms
    done
    ends 0 potluck vault create --help
    uses_standard_terms
    stop 3
    ends 5 potluck ls --certain
    uses_standard_terms
}

case_full_disks_are_called_so_and_a_prune_helps() {
    vault
    potluck backup f -q
    stop 1
    start 1 --capacity 60MiB
    eventually sees 1 1
    head -c 100M /dev/urandom >f/b
    echo letter >f/c
    ends 5 potluck backup f
    says 'cluster has no free space for 1 file.*the rest is stored'
    same "$(potluck dump latest "$here/f/c")" letter
    ends 5 potluck put f/b film
    says 'disks are full.*earlier backups are safe.*potluck prune'
    uses_standard_terms
    ends 0 potluck prune
    says 'MB of this vault in their trash'
}

case_undelete_takes_latest() {
    vault
    ends 3 potluck undelete latest
    for tag in first second third; do potluck backup f -q --tag $tag; done
    potluck forget --keep-last 1 -q
    potluck undelete latest
    ends 0 potluck snapshots
    says second
    never_says first
}

case_revoke_says_what_it_cannot_do() {
    vault
    potluck device add friend -q
    ends 0 potluck device revoke friend
    says 'runs a node can still read what is stored later'
}

case_a_new_passphrase_without_a_terminal_comes_from_a_file() {
    needs setsid
    vault
    ends 4 setsid --wait potluck vault passphrase
    says --new-passphrase-file
    never_says POTLUCK_PASSPHRASE
}

case_a_plan_counts_one_node_as_one() {
    ends 2 potluck cluster plan --nodes 1
    says 'with 1 node,'
    ends 0 potluck cluster plan --nodes 1 --scheme 1+0 --goal 50% --file 1kB
    never_says '1 (nodes|stripes)'
}

case_a_plan_names_the_scheme_that_identical_nodes_would_choose() {
    ends 0 potluck cluster plan --nodes 20
    says 'the default is 7\+7:'
    ends 0 potluck cluster plan --disks "$(yes 1TB | head -n 20 | paste -sd,)"
    says 'the default is 7\+7:'
}

case_a_plan_and_a_simulation_take_disk_sizes() {
    local six=1TB,1TB,1TB,1TB,1TB,1TB
    ends 0 potluck cluster plan --disks $six,1TB
    says 'the default is 3\+3'
    says 'It holds 3.5 TB of files. It leaves a spare node for repair while it stores up to 3 TB'
    ends 0 potluck cluster plan --disks $six,100GB
    says 'the default is 2\+2'
    ends 2 potluck cluster plan --disks 1,5TB
    says 'not a disk size'
    ends 0 potluck cluster simulate --disks $six --years 0.1 --files 1
    says '6 nodes with 500 GB on average.* 2\+2 has an overhead of'
    ends 2 potluck cluster simulate --disks $six --stored 2TB
    says 'hold at most'
}

case_an_empty_sample_is_called_so() {
    vault 2 --scheme 1+1
    head -c 100k /dev/urandom >f/b
    potluck backup f -q
    ends 0 potluck check --read-data-subset 1/1000000000
    says 'none were read'
    ends 0 potluck check --read-data-subset 1/1
    never_says 'none were read'
}

case_recode_is_advised_only_for_weaker_data() {
    vault 2 --scheme 1+0
    potluck backup f -q
    ends 0 potluck vault status
    never_says recode
    potluck vault scheme 1+1
    ends 0 potluck vault status
    says 'potluck vault recode'
}
