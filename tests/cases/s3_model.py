"""Random S3 requests against a dictionary: s3_model.py SEED. The environment names the gateway and the key."""

import hashlib
import os
import random
import sys

import boto3

rng = random.Random(int(sys.argv[1]))
s3 = boto3.client("s3", endpoint_url=os.environ["AWS_ENDPOINT_URL"])
BOX = {"Bucket": "box"}
PIECES = ["a", "a", "b", "/", "/", "/", ".", "-", "0", "é", " +", ".potluck-gateway", "x" * 130]
PART = 5 << 20
model = {}


def word(least, most):
    return "".join(rng.choices(PIECES, k=rng.randint(least, most)))


def some_key():
    """Often one that exists, or one above or below such a one."""
    key = rng.choice([word(1, 4), *model])
    return rng.choice([key, key[:300] + "/" + word(0, 1), key.rsplit("/", 1)[0] or "/", word(1, 4)])


def check_list():
    prefix = rng.choice(["", some_key()[: rng.randint(0, 4)]])
    delimiter, after = rng.choice(["", "/", "/", "a", "é", "//"]), rng.choice(["", "", some_key()])
    expected = set()
    for key in (key for key in model if key.startswith(prefix)):
        cut = key.find(delimiter, len(prefix)) if delimiter else -1
        expected.add((key, len(model[key])) if cut < 0 else (key[: cut + len(delimiter)], -1))
    call, marker, items = rng.choice([
        ("list_objects", "Marker", "Contents"),
        ("list_objects_v2", "StartAfter", "Contents"),
        ("list_object_versions", "KeyMarker", "Versions"),
    ])
    query = {"Prefix": prefix, "Delimiter": delimiter, marker: after, "MaxKeys": rng.choice([1, 3, 7, 1000])}
    listed = []
    for page in s3.get_paginator(call).paginate(**BOX, **query):
        keys = [(item["Key"], item["Size"]) for item in page.get(items, [])]
        groups = [(item["Prefix"], -1) for item in page.get("CommonPrefixes", [])]
        assert keys == sorted(keys) and groups == sorted(groups), page
        assert len(keys + groups) == query["MaxKeys"] or not page["IsTruncated"], page
        listed += sorted(keys + groups)
    assert listed == sorted(item for item in expected if item[0] > after), (call, query, listed, expected)


def check_read(key):
    try:
        found = s3.get_object(**BOX, Key=key)["Body"].read()
    except s3.exceptions.NoSuchKey:
        found = None
    assert found == model.get(key), key


def upload_in_parts(key, source):
    """Parts come in any order, some twice, some as copies, and some are left out."""
    upload = {**BOX, "Key": key, "UploadId": s3.create_multipart_upload(**BOX, Key=key)["UploadId"]}
    parts = {}
    for number in rng.sample([1, 2, 2, 700, 10000], 4):
        size = rng.choice([1, 300, 300_000]) if number == 10000 else PART + rng.randrange(999)
        if len(model.get(source, b"")) > size and rng.random() < 0.6:
            start = rng.randrange(len(model[source]) - size)
            parts[number] = model[source][start : start + size]
            span = f"bytes={start}-{start + size - 1}"
            s3.upload_part_copy(**upload, PartNumber=number, CopySource={**BOX, "Key": source}, CopySourceRange=span)
        else:
            parts[number] = rng.randbytes(size)
            s3.upload_part(**upload, PartNumber=number, Body=parts[number])
    sums = {number: hashlib.md5(parts[number]) for number in sorted(parts)}
    pages = s3.get_paginator("list_parts").paginate(**upload, MaxParts=2)
    listed = [{name: part[name] for name in ("PartNumber", "ETag")} for page in pages for part in page["Parts"]]
    assert listed == [{"PartNumber": number, "ETag": f'"{md5.hexdigest()}"'} for number, md5 in sums.items()]
    check_read(key)
    del listed[: rng.randrange(2)]
    done = s3.complete_multipart_upload(**upload, MultipartUpload={"Parts": listed})
    numbers = [part["PartNumber"] for part in listed]
    assert done["ETag"] == f'"{hashlib.md5(b"".join(sums[n].digest() for n in numbers)).hexdigest()}-{len(numbers)}"'
    model[key] = b"".join(parts[number] for number in numbers)
    assert s3.get_object(**BOX, Key=key, PartNumber=2)["Body"].read() == parts[numbers[1]]
    asked = {"ObjectAttributes": ["ETag", "ObjectSize", "ObjectParts"], "PartNumberMarker": 1, "MaxParts": 1}
    told = s3.get_object_attributes(**BOX, Key=key, **asked)
    assert (told["ETag"].strip('"'), told["ObjectSize"]) == (done["ETag"].strip('"'), len(model[key]))
    assert told["ObjectParts"]["Parts"] == [{"PartNumber": 2, "Size": len(parts[numbers[1]])}], told
    assert told["ObjectParts"]["IsTruncated"] == (len(numbers) > 2), told
    assert "Uploads" not in s3.list_multipart_uploads(**BOX)


s3.create_bucket(**BOX)
for step in range(1, 121):
    key, luck = some_key(), rng.random()
    if step % 40 == 0:
        upload_in_parts(key, max(model, key=lambda key: len(model[key]), default=None))
    elif luck < 0.25:
        s3.delete_object(**BOX, Key=key)
        model.pop(key, None)
    elif luck < 0.4 and (source := rng.choice([key, *model])) != key:
        s3.copy_object(**BOX, Key=key, CopySource={**BOX, "Key": source})
        model[key] = model[source]
    else:
        model[key] = rng.randbytes(rng.choice([0, 0, 5, 5000]))
        s3.put_object(**BOX, Key=key, Body=model[key])
    check_read(key)
    check_list()
for key in model:
    check_read(key)
