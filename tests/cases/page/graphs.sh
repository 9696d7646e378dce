# `potluck dashboard` with a real Prometheus, through a loss and its repair.
# shellcheck shell=bash disable=SC2154,SC2317 # tests/cases/run sets the variables and calls the cases.

shows() { POTLUCK_CHROMIUM=${CHROMIUM:-} POTLUCK_SHOTS=${SHOTS:-} node "$cases/../browser/graphs.js" "$url" "$@"; }
agrees() { shows "$(potluck cluster status --json | tail -1)" "$@"; }

case_the_graphs_agree_with_the_commands_through_a_loss_and_its_repair() {
    local url dashboard source names=(attic barn cellar den garage) n
    needs node prometheus curl "${CHROMIUM:-chromium}"
    export POTLUCK_SURVEY_INTERVAL=2s
    vault 5 --scheme 2+2
    ends 2 potluck dashboard --data node1
    for n in {1..5}; do
        stop "$n"
        start "$n" --name "${names[n - 1]}" --http "$loopback:482$n"
    done
    for n in {1..5}; do eventually sees "$n" 5; done
    potluck node vaults assign --data node1 "$(potluck vault status | awk '$1 == "id" { print $2 }')" attic
    # The node that is scraped sleeps through the first backup.
    stop 1
    potluck backup f
    start 1 --name attic --http "$loopback:4821"
    eventually eval "curl -s $loopback:4821/metrics/cluster | grep -E 'backup_time_seconds.* [1-9][0-9]{9}'"
    ends 1 env PATH=/nowhere "$(command -v potluck)" dashboard --data node1
    says 'install prometheus'
    potluck dashboard --data node1 >address 2>said &
    dashboard=$!
    for n in {1..8}; do
        head -c 1M /dev/urandom >"f/$n"
        potluck backup f
    done
    eventually grep alerts said
    url=$(<address) source=$(grep -oP 'http\S+(?=/alerts)' said)
    ends 1 potluck dashboard --data node1
    says 'runs already'
    ends 22 curl -sf -H 'Host: node.test' "${url}panels/900"
    ends 22 curl -sf -X POST "${url}kill"

    stop 5
    eventually eval "potluck status | grep 'one more may fail'"
    agrees 'Who is away?' garage 'How far is repair?' 'Stripes to go' Backups 'z1yes1\d+ (s|min)'
    potluck node lost --data node1 garage
    eventually eval "potluck status | grep 'Yes. Any two machines'"
    potluck check
    agrees 'How far is repair?' Nothing 'Can everybody back up?' Yes Backups yes2

    potluck dashboard --prometheus "$source" >second &
    eventually grep http second
    [[ $(curl -sf "$(<second)panels/900") == *attic* ]]
    kill -9 "$dashboard"
    eventually ends 7 curl -s "$source"
}
