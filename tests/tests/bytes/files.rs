//! Writes files in each way that gives another layout. Their oracle is a byte array that gets the same changes.

use crate::site::{CODES, Site};
use crate::sizes::Sizes;
use rand::RngExt;
use rand::rngs::StdRng;
use std::io::{Seek, SeekFrom, Write};
use std::ops::RangeInclusive;
use std::process::Command;
use torchfs_core::{OpenOptions, sync};
use torchfs_protocol::settings::{PACK_BYTES_MAX, SHARD_BYTES_MAX};
use torchfs_tests::{GatewayProcess, Noise, run, run_with_input, write_file};

/// The directory of all stored files, and its indexed snapshot. For a gateway on `/`, they are in the bucket `bucket`.
pub const LIVE: &str = "/bucket/data";
pub const SNAPSHOT: &str = "/bucket/data@v1";
pub const ORIGIN: &str = "s3://bucket/lazy";
/// All files, for a mount without a cluster.
pub const MOUNTED_URL: &str = "s3://bucket/mounted";
/// Names below [`LIVE`].
pub const PACKED: &str = "packed";
pub const ARCHIVE: &str = "archive.tar";
pub const TEXT: &str = "text.jsonl";

const SHARD_BYTES: u64 = SHARD_BYTES_MAX as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    Packed,
    Large,
    Multipart,
    Appended,
    Overwritten,
    Sparse,
    Cloned,
    /// A member of [`ARCHIVE`].
    Unpacked,
    Lazy,
    Recoded,
    /// [`TEXT`], with a seam after each line.
    Text,
}

#[derive(Clone)]
pub struct ModelFile {
    pub layout: Layout,
    /// Below [`LIVE`], or below [`ORIGIN`] for a lazy file.
    pub name: String,
    pub content: Vec<u8>,
    /// Offsets at which writes have begun or ended.
    pub seams: Vec<u64>,
}

impl ModelFile {
    pub fn size(&self) -> u64 {
        self.content.len() as u64
    }

    fn path(&self) -> String {
        format!("{LIVE}/{}", self.name)
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) {
        let end = offset as usize + bytes.len();
        self.content.extend_from_slice(&vec![0; end.saturating_sub(self.content.len())]);
        self.content[offset as usize..end].copy_from_slice(bytes);
        self.seams.extend([offset, end as u64]);
    }
}

/// The files of one layout are in the order of their names.
pub fn write_all(site: &Site, sizes: &Sizes, random: &mut StdRng) -> Vec<ModelFile> {
    let client = site.cluster.client_builder().connect_sync().expect("connects");
    let mut writer = LayoutWriter { site, sizes, noise: Noise::new(random.random()), random, client };
    for (number, code) in CODES.iter().enumerate() {
        writer.set_code(&format!("code{number}"), code);
    }
    let mut files = writer.recoded();
    files.extend(writer.packed());
    files.extend(writer.unpacked());
    files.extend(writer.lazy());
    let overwritten = writer.overwritten();
    files.extend([writer.large(), writer.multipart(), writer.appended(), writer.sparse(), writer.text()]);
    files.extend([writer.cloned(&overwritten), overwritten]);
    writer.client.shutdown().expect("shuts down");
    site.torchfs(&["snapshot", LIVE, "v1", "--index"]);
    for file in &files {
        let key = format!("mounted/{}", file.name);
        site.runtime.block_on(site.origin.put_raw("bucket", &key, file.content.clone().into()));
    }
    files
}

struct LayoutWriter<'a> {
    site: &'a Site,
    sizes: &'a Sizes,
    random: &'a mut StdRng,
    noise: Noise,
    client: sync::Client,
}

impl LayoutWriter<'_> {
    fn set_code(&self, directory: &str, code: &str) {
        let path = format!("{LIVE}/{directory}");
        self.client.mkdir_all(&path).expect("makes the directory");
        self.site.torchfs(&["policy", "set", &path, "--ec", code]);
    }

    fn bytes(&mut self, around: RangeInclusive<u64>) -> Vec<u8> {
        self.noise.bytes(self.sizes.length(self.random, around) as usize)
    }

    /// More than this many shards.
    fn bytes_beyond(&mut self, shards: u64) -> Vec<u8> {
        let length = shards * SHARD_BYTES + self.sizes.length(self.random, SHARD_BYTES / 16..=SHARD_BYTES / 2);
        self.noise.bytes(length as usize)
    }

    /// The model of an empty file with one of the codes.
    fn empty(&mut self, layout: Layout) -> ModelFile {
        let name = format!("code{}/{layout:?}", self.random.random_range(0..CODES.len()));
        ModelFile { layout, name, content: Vec::new(), seams: Vec::new() }
    }

    /// Models of small files, and of one that has more than a shard.
    fn several(&mut self, layout: Layout, directory: &str, small_files: usize) -> Vec<ModelFile> {
        let mut contents: Vec<_> = (0..small_files).map(|_| self.bytes(1..=PACK_BYTES_MAX)).collect();
        if layout != Layout::Packed {
            contents.insert(1, self.bytes_beyond(1));
        }
        let file = |(number, content)| ModelFile {
            layout,
            name: format!("{directory}/{number:03}.bin"),
            content,
            seams: Vec::new(),
        };
        contents.into_iter().enumerate().map(file).collect()
    }

    /// Writes the files to the local disk, and returns their directory there.
    fn write_local(&self, directory: &str, files: &[ModelFile]) -> String {
        let root = self.site.cluster.dir().join("local");
        files.iter().for_each(|file| write_file(&root.join(&file.name), &file.content));
        root.join(directory).display().to_string()
    }

    /// One write with a commit of its own.
    fn write(&self, file: &mut ModelFile, offset: u64, bytes: &[u8]) {
        let is_append = offset == file.size();
        let options = OpenOptions::new().write(true).create(true).append(is_append);
        let mut writer = self.client.open_writer(file.path(), options).expect("opens");
        if !is_append {
            writer.seek(SeekFrom::Start(offset)).expect("seeks");
        }
        writer.write_all(bytes).expect("writes");
        writer.close().expect("commits");
        file.write(offset, bytes);
    }

    /// Writes at some offsets below `size`.
    fn scatter(&mut self, file: &mut ModelFile, size: u64) {
        for _ in 0..5 {
            let offset = self.sizes.range(self.random, size, &file.seams).start;
            let bytes = self.bytes(1..=PACK_BYTES_MAX);
            self.write(file, offset, &bytes);
        }
    }

    fn put_tree(&mut self, layout: Layout, directory: &str, small_files: usize, code: &str) -> Vec<ModelFile> {
        let files = self.several(layout, directory, small_files);
        self.set_code(directory, code);
        self.site.torchfs(&["put", "-r", &self.write_local(directory, &files), LIVE]);
        files
    }

    fn packed(&mut self) -> Vec<ModelFile> {
        let code = CODES[self.random.random_range(0..CODES.len())];
        self.put_tree(Layout::Packed, PACKED, 24, code)
    }

    fn recoded(&mut self) -> Vec<ModelFile> {
        let first = self.random.random_range(0..CODES.len());
        let files = self.put_tree(Layout::Recoded, "recoded", 3, CODES[first]);
        self.set_code("recoded", CODES[1 - first]);
        self.site.torchfs(&["compact", "--recode", &format!("{LIVE}/recoded")]);
        files
    }

    fn unpacked(&mut self) -> Vec<ModelFile> {
        let files = self.several(Layout::Unpacked, "unpacked", 6);
        let local = self.write_local("unpacked", &files);
        let archive = run(Command::new("tar").args(["--create", "--sort=name", "--directory", &local, "."]));
        assert_eq!(archive.code, Some(0), "{}", archive.stderr);
        self.client.write_file(format!("{LIVE}/{ARCHIVE}"), archive.stdout).expect("writes");
        self.site.torchfs(&["unpack", &format!("{LIVE}/{ARCHIVE}"), &format!("{LIVE}/unpacked")]);
        files
    }

    fn lazy(&mut self) -> Vec<ModelFile> {
        let files = self.several(Layout::Lazy, "objects", 2);
        for file in &files {
            let key = format!("lazy/{}", file.name);
            self.site.runtime.block_on(self.site.origin.put_raw("bucket", &key, file.content.clone().into()));
        }
        files
    }

    /// More than a stripe of either code.
    fn large(&mut self) -> ModelFile {
        let file = ModelFile { content: self.bytes_beyond(4), ..self.empty(Layout::Large) };
        self.client.write_file(file.path(), file.content.clone()).expect("writes");
        file
    }

    fn multipart(&mut self) -> ModelFile {
        let mut file = self.empty(Layout::Multipart);
        let path = file.path();
        let gateway = GatewayProcess::start(&self.site.cluster, &mut self.site.command(["s3", "/"]));
        let send = |method, query: &str, body: &[u8]| {
            let mut curl = gateway.curl(method, &format!("{path}?{query}"));
            curl.args(["--fail", "--show-error", "--data-binary", "@-", "--write-out", "%header{etag}"]);
            run_with_input(curl.args(["--header", "content-type: application/octet-stream"]), body).ok()
        };
        let created = send("POST", "uploads=", b"");
        let id = created.split("UploadId>").nth(1).expect("has an id").trim_end_matches("</");
        let mut parts = String::new();
        for number in 1..=3 {
            let bytes = if number == 2 { self.bytes_beyond(1) } else { self.bytes(1..=SHARD_BYTES / 2) };
            let etag = send("PUT", &format!("partNumber={number}&uploadId={id}"), &bytes);
            parts += &format!("<Part><PartNumber>{number}</PartNumber><ETag>{etag}</ETag></Part>");
            file.write(file.size(), &bytes);
        }
        let completion = format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>");
        send("POST", &format!("uploadId={id}"), completion.as_bytes());
        file
    }

    fn appended(&mut self) -> ModelFile {
        let mut file = self.empty(Layout::Appended);
        while file.size() <= SHARD_BYTES {
            let end = file.size();
            let bytes = self.bytes(1..=SHARD_BYTES / 2);
            self.write(&mut file, end, &bytes);
        }
        file
    }

    fn overwritten(&mut self) -> ModelFile {
        let mut file = self.empty(Layout::Overwritten);
        let bytes = self.bytes_beyond(1);
        self.write(&mut file, 0, &bytes);
        self.scatter(&mut file, bytes.len() as u64);
        file
    }

    /// It also ends with a hole.
    fn sparse(&mut self) -> ModelFile {
        let mut file = self.empty(Layout::Sparse);
        self.scatter(&mut file, 2 * SHARD_BYTES);
        let hole_bytes = self.sizes.length(self.random, 1..=PACK_BYTES_MAX);
        file.write(file.size() + hole_bytes, &[]);
        self.client.block_on(Box::pin(async {
            let open = OpenOptions::new().write(true).open(self.client.as_async(), file.path()).await.expect("opens");
            open.truncate(file.size()).await.expect("extends");
            open.close().await.expect("commits");
        }));
        file
    }

    /// A copy that shares its stripes, and is then changed.
    fn cloned(&mut self, source: &ModelFile) -> ModelFile {
        let mut file = ModelFile { layout: Layout::Cloned, name: format!("{}-copy", source.name), ..source.clone() };
        self.site.torchfs(&["cp", &source.path(), &file.path()]);
        self.scatter(&mut file, source.size());
        file
    }

    fn text(&mut self) -> ModelFile {
        let mut file = ModelFile { name: TEXT.to_owned(), seams: vec![0], ..self.empty(Layout::Text) };
        while file.size() <= SHARD_BYTES {
            let letters = self.bytes(1..=PACK_BYTES_MAX / 4).into_iter().map(|byte| b'a' + byte % 26);
            file.content.extend(b"{\"text\":\"".iter().copied().chain(letters).chain(*b"\"}\n"));
            file.seams.push(file.size());
        }
        self.client.write_file(file.path(), file.content.clone()).expect("writes");
        file
    }
}
