"""The gateway and MinIO get the same random calls, and must give the same answers. TORCHFS_S3_SEEDS is the number of seeds.

A comment that begins with "Gateway:" or "MinIO:" marks a tolerated or avoided difference. That server departs from Amazon S3.
"""

import hashlib
import os
import random
import re
import subprocess
import zlib
from base64 import b64encode
from collections import Counter
from functools import cache
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote, unquote_plus
from xml.etree import ElementTree

import pytest
from gateway import gateway, minio
from size_constants import draw_range

STEPS = 160
RANGES = 60
# Gateway: keys are paths. So none is the directory of another, none has `//`, `.` or `..`, and markers have no content.
FILES = ["a-b", "a/x", "a/y z", "a/b/c", "a/b/d+e", "a0", "d/e/f", "ü/%20&=猫"]
MARKERS = ["a/", "a/b/", "m/"]
NEVER_PUT = ["a", "d/", "d/e", "missing"]
# Gateway: parts may have any size. S3 requires this one of all but the last.
LARGE_PART = random.Random(0).randbytes(5 << 20)
ALGORITHMS = ["CRC32", "CRC32C", "CRC64NVME", "SHA1", "SHA256"]
OTHER_ETAG = f'"{"0" * 32}"'
PAST, FUTURE = "Sat, 01 Jan 2000 00:00:00 GMT", "Fri, 01 Jan 2100 00:00:00 GMT"
HEADERS = r"etag|cache-control|content-(range|disposition|encoding|language)|x-amz-(meta-.*|checksum-.*|mp-parts-count)"
# Each server chooses its own ids, times and texts.
OWN_FIELDS = r"(UploadId|UploadIdMarker|ContinuationToken|LastModified|Initiated|Location|Message|/ID|DisplayName)$"
# MinIO: copies and completions repeat fields of their document as headers.
REPEATED_HEADERS = r"^(etag|x-amz-checksum-.*)$"


@pytest.fixture(scope="module")
def servers(nodes, tmp_path_factory):
    install = Path(__file__).parents[2] / "tests/servers/install"
    programs = subprocess.run([install], stdout=subprocess.PIPE, text=True, check=False)
    if programs.returncode:
        pytest.skip("no MinIO: tests/servers/install failed")
    nodes.run("put", __file__, "/s3-ready", tries=60)
    nodes.run("rm", "/s3-ready")
    with gateway(nodes) as ours, minio(Path(programs.stdout.strip(), "minio"), tmp_path_factory.mktemp("minio")) as theirs:
        yield ours, theirs


@pytest.mark.parametrize("seed", range(int(os.environ.get("TORCHFS_S3_SEEDS", "2"))))
def test_random_calls_get_the_answers_of_minio(servers, seed):
    comparison = Comparison(servers, seed)
    Workload(comparison, seed).run()
    comparison.check()


class Comparison:
    """Sends each call to both servers, and collects the differences."""

    def __init__(self, servers, seed):
        self.servers, self.seed, self.bucket = servers, seed, f"beside-minio-{seed}"
        self.calls, self.differences, self.answers = [], [], []

    def call(self, method, key="", query=None, headers=None, body=b"", ignore=(), expect=None):
        """Returns the fields of MinIO's answer. A tuple in `query` has a value for each server.

        `ignore` has patterns for fields that may differ. `expect` has S3's values where MinIO's success lacks them.
        """
        query = query or {}
        ours, theirs = self.answers = [self.send(side, method, key, query, headers, body) for side in (0, 1)]
        if theirs["status"] < 300:
            theirs.update(expect or {})
        # MinIO: it has its own code for a wrong checksum.
        if theirs.get("Code") == "XAmzContentChecksumMismatch":
            theirs["Code"] = "BadDigest"
        # MinIO: it refuses to create a bucket again, also in us-east-1.
        if theirs.get("Code") == "BucketAlreadyOwnedByYou":
            theirs = {"status": 200}
        shown = body.decode() if method == "POST" else f"{len(body)} bytes"
        self.calls.append(f"{len(self.calls)}: {method} {key!r} {query} {headers or {}} {shown} -> {theirs['status']}")
        names = sorted({*ours, *theirs}) if ours["status"] == theirs["status"] else ["status", "Code"]
        lines = [f"    {name}: gateway {ours.get(name)!r}, expected {theirs.get(name)!r}" for name in names
                 if ours.get(name) != theirs.get(name) and not re.search("|".join([OWN_FIELDS, *ignore]), name)]
        if lines:
            self.differences.append("\n".join([self.calls[-1], *lines]))
        # After a write that only one server accepts, further differences tell nothing.
        if len(self.differences) >= 10 or (method not in ("GET", "HEAD") and (ours["status"] < 300) != (theirs["status"] < 300)):
            self.check()
        return theirs

    def send(self, side, method, key, query, headers=None, body=b""):
        values = {name: value[side] if isinstance(value, tuple) else value for name, value in query.items()}
        text = "&".join(f"{name}={quote(str(values[name]), safe='')}" for name in sorted(values))
        target = f"/{self.bucket}" + (key and f"/{quote(key)}") + (text and f"?{text}")
        is_read = key and method in ("GET", "HEAD") and set(query) <= {"partNumber"}
        with self.servers[side].send(method, target, body, headers) as answer:
            return object_fields(answer) if is_read and answer.status < 300 else document_fields(answer)

    def list_in_pages(self, query, size):
        # MinIO: its pages can be short, repeat a prefix, or end at a marker. So its whole listing is cut into pages here.
        # MinIO: a listed key lacks the algorithm and type of its checksum.
        names, query = listed_names(self.call("GET", "", query, ignore=["/Checksum"])), {**query, "max-keys": size}
        for start in range(0, len(names), size):
            page = self.send(0, "GET", "", query)
            ours = listed_names(page), page.get("IsTruncated") == "true"
            if ours != (expected := (names[start:start + size], start + size < len(names))):
                self.differences.append(f"{self.calls[-1]}\n    page {query}: gateway {ours}, expected {expected}")
                break
            if "list-type" in query:
                query["continuation-token"] = page.get("NextContinuationToken")
            else:
                query["marker"] = page.get("NextMarker") if "delimiter" in query else ours[0][-1]

    def both(self, name):
        return tuple(answer.get(name, "") for answer in self.answers)

    def check(self):
        if self.differences:
            report = [f"seed {self.seed}, last calls:", *self.calls[-25:], "", "differences:", *self.differences]
            pytest.fail("\n".join(report), pytrace=False)


class StoredObject(NamedTuple):
    etag: str = OTHER_ETAG
    size: int = 0
    # MinIO: most answers lack it.
    checksum_type: str | None = None

    @property
    def is_multipart(self):
        return "-" in self.etag


class Workload:
    """Random calls in one bucket. They depend only on the seed and on MinIO's answers."""

    def __init__(self, comparison, seed):
        self.comparison, self.call, self.bucket = comparison, comparison.call, comparison.bucket
        self.random = random.Random(seed)
        self.objects = {}

    def run(self):
        self.call("PUT")
        weights = {self.put: 12, self.read: 14, self.attributes: 3, self.copy: 4, self.delete: 2, self.delete_many: 1,
                   self.list_keys: 8, self.multipart: 3, self.bucket_call: 2}
        for step in self.random.choices(list(weights), list(weights.values()), k=STEPS):
            step()
        self.read_ranges()
        for key in list(self.objects):
            self.delete(key)
        for method in ("GET", "DELETE", "HEAD", "GET", "DELETE"):
            self.call(method)
        for method in ("GET", "PUT", "DELETE"):
            self.call(method, "a0")

    def put(self):
        key = self.pick(*FILES, *MARKERS)
        body, algorithm = b"" if key in MARKERS else self.content(), self.pick(None, None, None, *ALGORITHMS)
        headers = {**self.metadata(), **checksum_header(algorithm, body), **self.some({"content-md5": digest("MD5", body)})}
        # At most one reason for a refusal, because S3 does not say which one wins.
        options = [{"content-md5": digest("MD5", b"other")}, {"content-md5": "bad"}, checksum_header(algorithm, b"other")]
        headers.update(self.pick({}, {}, self.pick(*options), self.write_condition(key)))
        kind = algorithm and "FULL_OBJECT"
        answer = self.call("PUT", key, {}, headers, body, expect={"x-amz-checksum-type": kind})
        if answer["status"] == 200:
            self.objects[key] = StoredObject(answer["etag"], len(body), kind)

    def read(self, key=None):
        key = key or self.any_key()
        stored, query, headers, ignore = self.stored(key), {}, self.some({"x-amz-checksum-mode": "ENABLED"}), []
        expect = {"x-amz-checksum-type": stored.checksum_type} if headers else {}
        kind = self.pick("whole", "range", "condition", "part")
        if kind == "condition":
            headers.update(self.read_condition(key))
        elif kind == "range":
            headers["range"], expect = self.range_header(stored.size), {}
            # MinIO: a range has no checksum even if it is the whole object.
            first, _, last = headers["range"].removeprefix("bytes=").partition("-")
            is_whole = int(last) >= stored.size if not first else first == "0" and int(last or stored.size) + 1 >= stored.size
            ignore = ["^x-amz-checksum"] if is_whole else []
        elif kind == "part" and stored.size:
            query["partNumber"] = self.pick(1, 1, 2, 3)
            # MinIO: part 1 of a plain put has no checksum, and a part of a FULL_OBJECT upload has one of that type.
            ignore = ["^x-amz-checksum"] if stored.checksum_type == "FULL_OBJECT" else []
        self.call(self.pick("GET", "HEAD"), key, query, headers, ignore=ignore, expect=expect)

    def range_header(self, size):
        # MinIO: the suffix or the first part of an empty object has the range `0--1`.
        if not size:
            return self.pick("bytes=0-", "bytes=0-0")
        start, end = draw_range(self.random, size)
        return "bytes=" + self.pick(*[f"{start}-{end - 1}"] * 5, f"{start}-", f"-{end - start}", f"{size}-")

    def read_ranges(self):
        """Ranges of an object with several shards and stripes."""
        body = self.random.randbytes((17 << 20) + self.random.randrange(1 << 20))
        self.call("PUT", "large", {}, self.metadata(), body)
        for _ in range(RANGES):
            self.call("GET", "large", {}, {"range": self.range_header(len(body))})
        self.delete("large")

    def attributes(self, key=None):
        key = key or self.any_key()
        stored = self.stored(key)
        names = self.random.sample(["ETag", "Checksum", "ObjectParts", "StorageClass", "ObjectSize"], self.pick(1, 3, 5))
        # MinIO: it leaves out a size of 0.
        fields = {"Checksum[1]/ChecksumType": stored.checksum_type, "ObjectSize": str(stored.size)}
        expect = {name: value for name, value in fields.items() if name.partition("[")[0] in names}
        # MinIO: it lists the parts of every object. S3 counts those of a multipart object, and lists them if it is composite.
        if not stored.is_multipart:
            ignore = ["^ObjectParts"]
        else:
            ignore = ["MaxParts" if stored.checksum_type == "COMPOSITE" else "^ObjectParts(?!.*PartsCount)"]
        self.call("GET", key, {"attributes": ""}, {"x-amz-object-attributes": ",".join(names)}, ignore=ignore, expect=expect)

    def copy(self):
        source, key = self.pick(*FILES), self.pick(*FILES)
        headers = {"x-amz-copy-source": quote(f"/{self.bucket}/{source}")}
        headers.update({f"x-amz-copy-source-{name}": value for name, value in self.some(self.read_condition(source)).items()})
        # Gateway: a copy onto itself passes also without new metadata.
        if source == key or self.pick(True, False):
            headers.update({"x-amz-metadata-directive": "REPLACE", **self.metadata()})
        # Gateway: a copy of a multipart object keeps its ETag and parts.
        ignore = ["^etag$", "^ETag$"] if self.stored(source).is_multipart else []
        # MinIO: a copy loses its checksum.
        ignore += ["^Checksum"] if self.stored(source).checksum_type else []
        answer = self.call("PUT", key, {}, headers, ignore=[*ignore, REPEATED_HEADERS])
        if answer["status"] == 200:
            self.objects[key] = self.objects[source]
            self.call("GET", key, ignore=ignore)
            if ignore:
                self.delete(key)

    def delete(self, key=None):
        # Gateway: conditional deletes get 501.
        key = key or self.any_key()
        self.call("DELETE", key)
        self.objects.pop(key, None)

    def delete_many(self):
        keys = self.random.sample(FILES + MARKERS + NEVER_PUT, 3)
        objects = "".join(f"<Object><Key>{key.replace('&', '&amp;')}</Key></Object>" for key in keys)
        body = f"<Delete><Quiet>{self.pick('true', 'false')}</Quiet>{objects}</Delete>".encode()
        self.call("POST", "", {"delete": ""}, {"content-md5": digest("MD5", body)}, body)
        self.objects = {key: stored for key, stored in self.objects.items() if key not in keys}

    def list_keys(self):
        query = self.some({"list-type": 2, "prefix": self.pick("a", "a/", "a/b", "a/b/", "d/", "m/", "ü", "z"),
                           "delimiter": self.pick("/", "/", "/", "b"), "encoding-type": "url"})
        # MinIO: it refuses a start outside the prefix, and repeats the common prefix of the start.
        if not {"prefix", "delimiter"} & set(query):
            query.update(self.some({"start-after" if "list-type" in query else "marker": self.any_key()}))
        self.comparison.list_in_pages(query, self.pick(1, 2, 3))

    def multipart(self):
        key, algorithm = self.pick(*FILES), self.pick(None, None, None, *ALGORITHMS)
        types = {None: None, "CRC64NVME": "FULL_OBJECT", "SHA1": "COMPOSITE", "SHA256": "COMPOSITE"}
        kind = types.get(algorithm, self.pick("COMPOSITE", "FULL_OBJECT"))
        headers = {"x-amz-checksum-algorithm": algorithm, "x-amz-checksum-type": kind} if algorithm else {}
        self.call("POST", key, {"uploads": ""}, {**headers, **self.metadata()})
        upload = {"uploadId": self.comparison.both("UploadId")}
        bodies = [*self.pick([], [], [LARGE_PART]), self.content() + b"."]
        parts = [self.upload_part(key, upload, number, body, algorithm) for number, body in enumerate(bodies, 1)]
        # MinIO: it crashes if the marker is the last part. Its default limits are 10,000, and its last pages have no marker.
        page = {"max-parts": self.pick(1, 1000), **self.some({"part-number-marker": len(parts) - 1})}
        is_last = page["max-parts"] + page.get("part-number-marker", 0) >= len(parts)
        self.call("GET", key, {**upload, **page}, ignore=["^NextPartNumberMarker"] if is_last else [])
        # MinIO: the prefix must be a whole key, and an upload lacks its storage class and checksum algorithm.
        lacking = ["^NextKeyMarker", "/StorageClass", "/Checksum"]
        self.call("GET", "", {"uploads": "", "prefix": key, "max-uploads": 1000}, ignore=lacking)
        # Gateway: an earlier content of a part can still be chosen, and a repeated completion gets 200. Neither is sent.
        faults = [[{**parts[0], "ETag": OTHER_ETAG}], [{**parts[0], "PartNumber": 9}]]
        self.call("POST", key, upload, {}, completion(self.pick(*faults) if len(parts) == 1 else parts[::-1]))
        headers = self.some(self.write_condition(key))
        if kind == "FULL_OBJECT":
            whole = self.pick(b"other", *[b"".join(bodies)] * 3)
            headers = {"x-amz-checksum-type": kind, **checksum_header(algorithm, whole)}
        answer = self.random.random() < 0.8 and self.call("POST", key, upload, headers, completion(parts),
                                                          ignore=[REPEATED_HEADERS], expect={"ChecksumType": kind})
        if answer and answer["status"] == 200:
            self.objects[key] = StoredObject(answer["ETag"], sum(map(len, bodies)), kind)
            self.call("GET", key, {}, {"x-amz-checksum-mode": "ENABLED"}, expect={"x-amz-checksum-type": kind})
            self.read(key)
            self.attributes(key)
        else:
            self.call("DELETE", key, upload)
        self.call("GET", key, upload)

    def upload_part(self, key, upload, number, body, algorithm):
        """Returns the part's fields for the completion."""
        query = {**upload, "partNumber": number}
        if self.pick(True, False):
            self.call("PUT", key, query, checksum_header(algorithm, self.pick(b"earlier", b"other")), b"earlier")
        # MinIO: a copied part has no checksum.
        if algorithm or self.pick(True, False):
            etag = self.call("PUT", key, query, checksum_header(algorithm, body), body)["etag"]
        else:
            self.call("PUT", "source", body=body)
            # Gateway: the ETag of a partial range is no MD5, so this range is the whole source.
            headers = self.some({"x-amz-copy-source-range": f"bytes=0-{len(body) - 1}"})
            etag = self.call("PUT", key, query, {"x-amz-copy-source": f"{self.bucket}/source", **headers})["ETag"]
            self.delete("source")
        return {"PartNumber": number, "ETag": etag, **({f"Checksum{algorithm}": digest(algorithm, body)} if algorithm else {})}

    def bucket_call(self):
        self.call("GET", "", {self.pick("location", "versioning"): ""})
        self.call(self.pick("HEAD", "PUT", "DELETE") if self.objects else "HEAD")
        # MinIO: it repeats the grantee's type as an element.
        self.call("GET", self.pick("", self.any_key()), {"acl": ""}, ignore=["/Type$"])
        self.call("PUT", self.pick("", *self.objects), {"acl": ""}, {"x-amz-acl": "private"})

    def read_condition(self, key):
        etag, date = self.pick(self.stored(key).etag, OTHER_ETAG), self.pick(PAST, FUTURE)
        return self.pick({"if-match": etag}, {"if-none-match": etag}, {"if-modified-since": date}, {"if-unmodified-since": date})

    def write_condition(self, key):
        # MinIO: If-Match passes if the key is missing.
        etags = (self.objects[key].etag, OTHER_ETAG) if key in self.objects else ()
        matches = [{name: etag} for name in ("if-match", "if-none-match") for etag in etags]
        return self.pick({"if-none-match": "*"}, *matches)

    def metadata(self):
        optional = {"x-amz-meta-epoch": str(self.random.randrange(100)), "cache-control": "no-cache", "content-encoding": "gzip",
                    "content-disposition": "inline", "content-language": "de"}
        # Gateway: a missing Content-Type follows from the extension.
        return {"content-type": self.pick("text/csv", "image/png"), **self.some(optional)}

    def stored(self, key):
        return self.objects.get(key, StoredObject())

    def any_key(self):
        return self.pick(*self.objects, *self.objects, *FILES, *MARKERS, *NEVER_PUT)

    def content(self):
        return self.random.randbytes(self.pick(0, 1, 10, 1000, 20_000))

    def pick(self, *options):
        return self.random.choice(options)

    def some(self, options):
        return {name: value for name, value in options.items() if self.random.random() < 0.5}


def listed_names(fields):
    return sorted(value for name, value in fields.items() if name.endswith(("/Key", "/Prefix")))


def header_fields(answer):
    headers = {name.lower(): value for name, value in answer.getheaders() if re.fullmatch(HEADERS, name.lower())}
    return {"status": answer.status, **headers}


def object_fields(answer):
    headers = {name: answer.getheader(name) for name in ("content-type", "content-length")}
    return {**header_fields(answer), **headers, "CRC of the body": zlib.crc32(answer.read())}


def document_fields(answer):
    root = ElementTree.fromstring(answer.read().strip() or "<Empty/>")
    if answer.status >= 300:
        return {"status": answer.status, "Code": root.findtext("Code")}
    fields = dict(leaves(root))
    if "EncodingType" in fields:
        fields = {name: value if name.endswith("Token") else unquote_plus(value) for name, value in fields.items()}
    return {**header_fields(answer), **fields}


def leaves(element, path=""):
    """Yields names like `Contents[2]/Key` with their texts. An empty element counts as missing."""
    counts = Counter()
    for child in element:
        tag = child.tag.rpartition("}")[2]
        counts[tag] += 1
        if child.text and not len(child):
            yield path + tag, child.text
        yield from leaves(child, f"{path}{tag}[{counts[tag]}]/")


def completion(parts):
    texts = ("".join(f"<{name}>{value}</{name}>" for name, value in part.items()) for part in parts)
    return f"<CompleteMultipartUpload>{''.join(f'<Part>{text}</Part>' for text in texts)}</CompleteMultipartUpload>".encode()


def checksum_header(algorithm, body):
    return {f"x-amz-checksum-{algorithm.lower()}": digest(algorithm, body)} if algorithm else {}


def digest(algorithm, body):
    if algorithm == "CRC32":
        value = zlib.crc32(body).to_bytes(4, "big")
    elif algorithm.startswith("CRC"):
        polynomial, size = {"CRC32C": (0x82F63B78, 4), "CRC64NVME": (0x9A6C9329AC4BC9B5, 8)}[algorithm]
        # The large part takes a second, so its state comes from the cache.
        ones, start = 256**size - 1, LARGE_PART if body.startswith(LARGE_PART) else b""
        value = (crc(polynomial, crc(polynomial, ones, start), body[len(start):]) ^ ones).to_bytes(size, "big")
    else:
        value = hashlib.new(algorithm.lower(), body).digest()
    return b64encode(value).decode()


@cache
def crc(polynomial, state, body):
    table = range(256)
    for _ in range(8):
        table = [entry >> 1 ^ polynomial * (entry & 1) for entry in table]
    for byte in body:
        state = table[state & 255 ^ byte] ^ state >> 8
    return state
