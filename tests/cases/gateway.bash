# A gateway and its clients, for case files.
# shellcheck shell=bash disable=SC2154 # tests/cases/run sets the variables.

unset "${!AWS_@}" "${!RCLONE_@}" "${!RESTIC_@}"
export AWS_EC2_METADATA_DISABLED=true AWS_DEFAULT_REGION=us-east-1 AWS_PAGER='' RESTIC_PASSWORD=secret
export RCLONE_CONFIG=/dev/null RCLONE_S3_PROVIDER=Other RCLONE_WEBDAV_VENDOR=owncloud
PATH=${GATEWAY_CLIENTS:+$GATEWAY_CLIENTS:}$PATH

# key NAME [FLAGS]: the clients use this new key from now on.
key() {
    read -r _ id _ secret <<<"$(potluck serve key add -q "$@" | xargs)"
    export {AWS,RCLONE_S3}_ACCESS_KEY_ID="$id" {AWS,RCLONE_S3}_SECRET_ACCESS_KEY="$secret" RCLONE_WEBDAV_USER=$id
}

# serve [FLAGS]: all three protocols, at the addresses $rest, $dav and $s3.
serve() {
    : >served
    potluck serve restic webdav s3 --listen "$loopback" "$@" >>served 2>>gateway.log &
    gateway=$!
    eventually grep -q ^s3 served
    read -r _ rest _ dav _ s3 _ <<<"$(xargs <served)"
    export AWS_ENDPOINT_URL=$s3 RCLONE_S3_ENDPOINT=$s3 RCLONE_WEBDAV_URL=$dav
    trusted=
    [[ $s3 != https* ]] || trusted=$POTLUCK_HOME/default/gateway.crt
}
crash() {
    kill -9 "$gateway"
    wait "$gateway" || true
}

curl() { command curl --silent --show-error --path-as-is --user "$id:$secret" ${trusted:+--cacert "$trusted"} "$@"; }
repository() { echo "rest:${rest/\/\////$id:$secret@}/repo"; }
restic() { command restic --no-cache -r "$(repository)" ${trusted:+--cacert "$trusted"} "$@"; }
rclone() { RCLONE_WEBDAV_PASS=$(command rclone obscure "$secret") command rclone ${trusted:+--ca-cert "$trusted"} "$@"; }
aws() { command aws ${trusted:+--ca-bundle "$trusted"} "$@"; }
s3cmd() {
    local tls=(--no-ssl)
    [ -z "$trusted" ] || tls=(--ca-certs "$trusted")
    command s3cmd --config /dev/null --host{,-bucket}="${s3#*//}" --region us-east-1 "${tls[@]}" \
        --access_key "$id" --secret_key "$secret" "$@"
}

# gets STATUS METHOD ADDRESS [FLAGS]: `says` then checks the answer.
gets() { same "$(curl --include --output "$here.said" --write-out '%{http_code}' --request "${@:2}")" "$1"; }
signed() { gets "$@" --aws-sigv4 aws:amz:us-east-1:s3 --header "x-amz-content-sha256: ${payload:-UNSIGNED-PAYLOAD}"; }
metrics() { curl --fail "$s3/.potluck-gateway/metrics"; }

fill_quota() { quota "$(potluck stats --json | grep -oP '"(node|leftover)_bytes":\K\d+' | awk '{ n += $1 } END { print n }')B"; }
