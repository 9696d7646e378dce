# What the gateway's clients do that their protocols do not say.
# shellcheck shell=bash source=/dev/null disable=SC2154 # tests/cases/run and gateway.bash set the variables.
source "$cases/gateway.bash"

gateway() {
    needs curl
    vault
    key all
    serve "$@"
}

case_rclone_keeps_the_old_file_after_a_refused_update() {
    needs rclone
    gateway
    head -c 2M /dev/urandom | tee old >f/a
    rclone copy f :webdav:
    crash
    fill_quota
    serve
    head -c 3M /dev/urandom >f/a
    ends 1 rclone copy --retries 1 f :webdav:
    says 507
    potluck cat a | cmp - old
    gets 409 DELETE "$dav/a"
    key other
    gets 204 DELETE "$dav/a"
    gets 507 PUT "$dav/new" -T f/a
    gets 404 DELETE "$dav/new"
}

case_rclone_compares_checksums_over_webdav() {
    needs rclone
    gateway
    for balance in 100 900; do
        echo $balance >f/a
        touch -d yesterday f/a
        rclone sync --checksum f :webdav:box
        same "$(potluck cat box/a)" $balance
    done
    gets 400 PUT "$dav/box/a" -d other -H "OC-Checksum: sha1:$(sha1sum <f/a | cut -c -40)"
    signed 200 PUT "$s3/box/b" -T f/a
    same "$(rclone md5sum :webdav:box | cut -c -32 | uniq -c | xargs)" "2 $(md5sum <f/a | cut -c -32)"
}

case_a_webdav_upload_may_have_any_modification_time() {
    gateway
    gets 201 PUT "$dav/a" -d one -H 'X-OC-Mtime: 1700000000.25' -H 'X-OC-Ctime: 1600000000.5'
    gets 200 GET "$dav/a"
    says '^last-modified: Tue, 14 Nov 2023 22:13:20 GMT'
    gets 204 PUT "$dav/a" -d two -H 'X-OC-Mtime: -86400'
    says '^x-oc-mtime: accepted'
    never_says 'Nov 2023'
    same "$(potluck cat a)" two
}

case_restic_restores_and_prunes_in_a_full_vault() {
    needs restic
    gateway
    local one=(restic) two=(command restic --no-cache -r "s3:$s3/box/two") filler=0
    head -c 1M /dev/urandom >large
    "${one[@]}" init
    "${two[@]}" init
    for saved in large f; do
        "${one[@]}" backup $saved
        "${two[@]}" backup $saved
    done
    crash
    fill_quota
    serve
    while curl --fail -T - "$dav/filler$filler" < <(head -c 300 /dev/urandom); do [ $((++filler)) -lt 500 ]; done
    "${two[@]}" restore latest --target back
    cmp f/a back/f/a
    "${one[@]}" forget --group-by '' --keep-last 1 --prune
    "${two[@]}" forget --group-by '' --keep-last 1 --prune
    "${two[@]}" check
    gets 507 PUT "$dav/index" -T large
}

case_restic_gives_up_its_locks_with_a_limited_key() {
    needs restic
    gateway
    restic() { command restic --no-cache -r "s3:$s3/box" "$@"; }
    key adding --append-only
    restic init
    restic backup f
    silent restic list locks --no-lock --quiet
    signed 403 DELETE "$s3/box/config"
    gets 403 DELETE "$dav/box/locks"
    key reading --read-only
    same "$(restic --no-lock dump latest f/a)" 1
}

case_a_proxy_may_speak_the_old_http() {
    gateway
    mkdir index
    (cd index && seq -f %064g 3000 | xargs touch)
    potluck put -r index index
    gets 201 PUT "$dav/file" -T f/a --http1.0
    same "$(curl --http1.0 "$dav/file")" 1
    gets 207 PROPFIND "$dav/index/" --http1.0
    says '^content-length: [0-9]{7}'
    signed 200 GET "$s3/index" --http1.0
}

case_explorer_is_offered_only_what_works() {
    gateway
    mkdir photos
    (cd photos && seq -f IMG_20261230_%06g.jpg 2400 | xargs touch)
    potluck put -r photos photos
    curl -X PROPFIND "$dav/photos/" -H 'Depth: 1' -A Microsoft-WebDAV-MiniRedir/10.0.26100 >listing
    same "$(grep -o getcontentlength\>0 listing | wc -l)" 2400
    [ "$(wc -c <listing)" -lt 1000000 ]
    gets 207 PROPFIND "$dav/photos/" -H 'Depth: 0' -A Microsoft-WebDAV-MiniRedir/10.0.26100
    says supportedlock
    gets 403 PROPFIND "$dav/" -H 'Depth: infinity'
    says propfind-finite-depth
    gets 200 OPTIONS "$dav/photos/IMG_20261230_000001.jpg"
    never_says 'PATCH,|partialupdate'
    for folder in '' photos photos/; do curl --fail --head "$dav/$folder" | grep -i '^HTTP/1.1 200'; done
    ends 22 curl --fail --head "$dav/none/"
}

case_s3_takes_a_body_without_a_length_and_guesses_no_operation() {
    gateway
    signed 200 PUT "$s3/box"
    local chunked=(-H 'Transfer-Encoding: chunked' --data-binary)
    signed 200 PUT "$s3/box/file" "${chunked[@]}" zero
    hash=$(printf one | sha256sum | cut -c -64)
    payload=$hash signed 200 PUT "$s3/box/file" "${chunked[@]}" one
    payload=$hash signed 400 PUT "$s3/box/file" "${chunked[@]}" two
    signed 501 PUT "$s3/box/file?encryption=" -d two
    signed 501 DELETE "$s3/box/file?annotation="
    signed 501 POST "$s3/box?delete=" -d '<Delete><Object><Key>file<![CDATA[2]]></Key></Object></Delete>'
    same "$(potluck cat box/file)" one
}

case_a_phone_can_trust_the_authority_and_need_not_again() {
    needs openssl faketime
    gateway --tls
    ends 0 openssl x509 -in "$trusted" -noout -text
    says CA:TRUE
    cp "$trusted" installed.crt
    crash
    serve --tls --tls-name 192.168.7.7
    cmp installed.crt "$trusted"
    gets 207 PROPFIND https://192.168.7.7:4852/ --connect-to "::$loopback:"
    # Whoever steals its key cannot pose as the bank, even to a client that ignores a root's limits.
    cp keys/default/gateway-authority.key stolen
    [ "$(openssl pkey -in stolen -pubout)" != "$(openssl x509 -in "$trusted" -noout -pubkey)" ]
    openssl x509 -in stolen -noout -ext nameConstraints | grep DNS:localhost
    for name in DNS:localhost:0 DNS:bank.invalid:2 DNS:bank.localhost:2 IP:203.0.113.1:2; do
        openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout forged.key -out forged.crt \
            -subj '/CN=a b' -addext "subjectAltName=${name%:*}" -CA stolen -CAkey stolen
        ends "${name##*:}" openssl verify -CAfile "$trusted" -untrusted stolen forged.crt
    done
    # A gateway that runs on renews its own certificate.
    crash
    echo +0d >clock
    FAKETIME_TIMESTAMP_FILE=$here/clock FAKETIME_NO_CACHE=1 faketime --exclude-monotonic -f +0d \
        env -u FAKETIME potluck serve webdav --tls --listen "$loopback" &
    shown() { openssl s_client -connect "$loopback:4852" -CAfile installed.crt -verify_return_error -attime "$(date -d "$1" +%s)"; }
    eventually shown now
    ends 1 shown '900 days'
    echo +800d >clock
    shown '900 days'
}

case_a_certificate_of_an_earlier_version_stays() {
    needs openssl curl
    vault
    key all
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout old.key -out old.crt -subj /CN=old \
        -addext "subjectAltName=IP:$loopback" -addext basicConstraints=CA:FALSE
    cp old.crt keys/default/gateway.crt
    echo "potluck_gateway_keys $loopback" | cat - old.key >keys/default/gateway.key
    serve --tls
    trusted=old.crt gets 207 PROPFIND "$dav/"
    eventually grep 'phones can install' served
    crash
    rm "$trusted"
    serve --tls
    gets 207 PROPFIND "$dav/"
    openssl x509 -in "$trusted" -noout -text | grep CA:TRUE
}
