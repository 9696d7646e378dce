# The gateway with more data than tests/run has time for: tests/soak gateway.
# shellcheck shell=bash source=/dev/null disable=SC2154 # tests/cases/run and gateway.bash set the variables.
source "$cases/gateway.bash"

case_huge_parts_out_of_order_outlive_a_kill_and_a_prune() {
    needs curl
    vault 3 --scheme 2+1
    key client
    serve
    signed 200 PUT "$s3/box"
    signed 200 POST "$s3/box/huge?uploads="
    local upload n parts=''
    upload=$(grep -oP '<UploadId>\K[^<]*' "$here.said")
    for n in $(seq "${GATEWAY_PARTS:-2}" -1 1); do
        head -c 500M /dev/urandom >"part$n"
        signed 200 PUT "$s3/box/huge?partNumber=$n&uploadId=$upload" --upload-file "part$n"
        parts="<Part><PartNumber>$n</PartNumber><ETag>\"$(md5sum <"part$n" | cut -c -32)\"</ETag></Part>$parts"
        # A part is never in memory as a whole.
        [ "$(awk '$1 == "VmHWM:" { print $2 }' "/proc/$gateway/status")" -lt $((400 * 1024)) ]
        crash
        potluck prune
        serve
    done
    signed 404 GET "$s3/box/huge"
    signed 200 POST "$s3/box/huge?uploadId=$upload" -d "<CompleteMultipartUpload>$parts</CompleteMultipartUpload>"
    curl --fail "$dav/box/huge" | cmp - <(seq -f part%g "${GATEWAY_PARTS:-2}" | xargs cat)
}
