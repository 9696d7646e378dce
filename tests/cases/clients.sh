# Programs that people have, storing through the gateway.
# shellcheck shell=bash source=/dev/null disable=SC2154,SC2317 # tests/cases/run sets variables and calls the cases.
source "$cases/gateway.bash"

has_received() { metrics | awk '/direction="in"/ { sum += $2 } END { exit sum < 3e6 }'; }
comes_back() {
    rm -rf back
    mkdir back
    fetch
    diff -r f back/f
}

# A round trip over HTTP; one over HTTPS in which a node and the gateway die; and a full quota. The case defines
# `prepare`, `store` of the folder f, `fetch` of it into the folder back, and `refused`.
round_trips() {
    needs curl
    vault 4 --scheme 2+2
    key client
    serve
    mkdir 'f/ä b'
    for name in 'ä b/100% + more' 'why? #1 & <2>' "it's=\"so\";" 日本語.txt .hidden; do echo "$name" >"f/$name"; done
    : >f/empty
    head -c 9M /dev/urandom >f/medium
    prepare
    store
    comes_back

    crash
    serve --tls --limit-upload 200kB
    head -c 24M /dev/urandom >f/large
    store >first.log 2>&1 &
    local first=$!
    eventually has_received
    kill -9 "$(<node4.pid)"
    crash
    ends 0 potluck ls -R
    never_says large
    serve --tls
    wait $first || store
    crash
    serve --tls
    comes_back

    crash
    fill_quota
    serve
    head -c 4M /dev/urandom >f/more
    refused
    says '507|QuotaExceeded'
    rm f/more
    comes_back
}

case_restic() {
    needs restic
    prepare() { restic init; }
    store() { restic backup f; }
    fetch() {
        restic unlock --remove-all
        restic check --read-data
        restic restore latest --target back
    }
    # restic 0.18.1 hangs about once in fifty refusals, as it queues a pack for an uploader that has given up.
    refused() {
        (exec restic --no-cache -r "$(repository)" backup f) >"$here.said" 2>&1 &
        local refused=$!
        eventually says 507 || { cat "$here.said"; false; }
        kill -9 $refused || true
        wait $refused || true
    }
    round_trips
}

# Of these clients only restic signs each chunk, and only over HTTP.
case_restic_with_s3() {
    needs restic
    vault
    key client
    serve
    head -c 9M /dev/urandom >f/medium
    restic() { command restic --no-cache -r "s3:$s3/box" "$@"; }
    fetch() { restic restore latest --target back; }
    restic init
    restic backup f
    restic check --read-data
    comes_back
}

through_rclone() {
    needs rclone
    remote=$1
    prepare() { rclone mkdir "$remote"; }
    store() { rclone sync --s3-upload-cutoff 10M f "$remote/f"; }
    fetch() { rclone copy "$remote/f" back/f; }
    refused() { RCLONE_RETRIES=1 RCLONE_LOW_LEVEL_RETRIES=1 ends 1 store; }
    round_trips
    same "$(stat -c %Y back/f/a)" "$(stat -c %Y f/a)"
    potluck cat box/f/large | cmp - f/large
}
case_rclone_with_s3() { through_rclone :s3:box; }
case_rclone_with_webdav() { through_rclone :webdav:box; }

case_s3cmd() {
    needs s3cmd
    prepare() { s3cmd mb s3://box; }
    store() { s3cmd sync f s3://box/; }
    fetch() { s3cmd sync s3://box/f back/; }
    # It tries again for 45 seconds.
    refused() {
        store >"$here.said" 2>&1 &
        eventually says QuotaExceeded || { cat "$here.said"; false; }
    }
    round_trips
}

case_aws() {
    [[ $(aws --version) == aws-cli/2.* ]] || skip "needs aws-cli 2"
    prepare() { aws s3 mb s3://box; }
    store() { aws s3 sync --no-progress f s3://box/f; }
    fetch() { aws s3 sync --no-progress s3://box/f back/f; }
    refused() { AWS_MAX_ATTEMPTS=1 ends 1 store; }
    round_trips
    command curl --silent --fail "$(aws s3 presign s3://box/f/medium)" | cmp - f/medium
}

case_litmus() {
    needs litmus
    vault
    key client --folder some/folder
    serve
    ends 0 litmus "$dav/" "$id" "$secret"
    same "$(grep -ac ' 0 failed' "$here.said")" 5
}

case_restic_with_a_key_that_only_adds() {
    needs restic
    vault
    key laptop --append-only
    serve
    restic init
    restic backup f
    silent restic list locks --no-lock --quiet
    restic forget latest || true
    # The vault's folder is a repository as restic has it on a disk.
    potluck get -r repo copy
    same "$(command restic --no-cache -r copy dump latest f/a)" 1
    key owner
    restic forget --prune latest
    silent restic list packs --quiet
}

case_lists_and_multipart_uploads_follow_a_model() {
    /usr/bin/python3 -c 'import boto3' || skip "needs python3-boto3"
    vault
    key client
    serve
    /usr/bin/python3 "$cases/s3_model.py" "${GATEWAY_SEED:-1}"
    potluck check --read-data
}
