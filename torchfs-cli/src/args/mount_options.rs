//! Mount options in the syntax of fstab(5) and `mount -o`, and the translation of the command line of mount(8) helpers.

use super::group::{GroupArgs, group_name, listen_address};
use super::{BucketArgs, ByteSize, CacheSize, MemorySize, MountArgs, address, units};
use std::ffi::{OsStr, OsString};
use std::ops::{Deref, RangeInclusive};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;
use torchfs_core::Error;
use torchfs_core::config::mount_table::is_bucket_source;
use torchfs_core::policy::eviction::EvictionKind;
use torchfs_core::policy::prefetch::Prefetch;
use torchfs_fuse::UNMOUNT_TIMEOUT;
use torchfs_objects::Access;

/// The default of `timeo`.
const SOFT_TIMEOUT: Duration = Duration::from_secs(60);

/// The default of `restarts`.
const RESTARTS_DEFAULT: u32 = 5;

/// Smaller read buffers are a size without its unit. 0 turns readahead off.
const READ_BUFFER_BYTES_MIN: u64 = 1 << 20;

/// One option of `-o`.
#[derive(Clone, Debug, PartialEq)]
pub enum MountOption {
    /// `ro`, `rw`
    ReadOnly(bool),
    /// `allow_other`, `noallow_other`
    AllowOther(bool),
    /// `cache_dir=DIR`
    CacheDir(PathBuf),
    /// `cache_size=SIZE`
    CacheSize(CacheSize),
    /// `cache_group=NAME`
    CacheGroup(String),
    /// `group_size=SIZE`
    GroupSize(CacheSize),
    /// `group_listen=ADDR`
    GroupListen(String),
    /// `memory=SIZE`
    Memory(MemorySize),
    /// `read_buffers=SIZE`
    ReadBuffers(u64),
    /// `eviction=POLICY`
    EvictionKind(EvictionKind),
    /// `prefetch=POLICY`
    Prefetch(Prefetch),
    /// `metrics=ADDR`
    Metrics(String),
    /// `commit=SECONDS`
    Commit(Duration),
    /// `local_lock=all`, `local_lock=none`
    LocalLocks(bool),
    /// `hide_snapshots`
    HideSnapshots,
    /// `exec`, `noexec`
    NoExec(bool),
    /// `instance_credentials`
    InstanceCredentials,
    /// `endpoint=URL`
    Endpoint(String),
    /// `region=NAME`
    Region(String),
    /// `aws_profile=NAME`
    AwsProfile(String),
    /// `azure_account=NAME`
    AzureAccount(String),
    /// `anonymous`
    Anonymous,
    /// `exclude=PATTERN`
    Exclude(String),
    /// `nofill`
    NoFill,
    /// `remount`
    Remount,
    /// `hard`, `soft`
    Soft(bool),
    /// `timeo=SECONDS`
    Timeout(Duration),
    /// `umount_timeo=SECONDS`
    UnmountTimeout(Duration),
    /// `restarts=N`
    Restarts(u32),
    /// Options that are accepted but have no effect on the file system.
    Ignored,
}

/// Options that the kernel lists in /proc/mounts. `mount -o remount` copies them from there.
const LISTED_BY_KERNEL: &[&str] = &["user_id", "group_id", "max_read", "blksize"];

/// Options for mount(8), systemd and fstab(5), and options that describe the only supported behaviour.
const IGNORED: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "nofail",
    "_netdev",
    "dev",
    "nodev",
    "suid",
    "nosuid",
    "async",
    "dirsync",
    "atime",
    "noatime",
    "relatime",
    "norelatime",
    "strictatime",
    "nostrictatime",
    "diratime",
    "nodiratime",
    "lazytime",
    "nolazytime",
    "iversion",
    "noiversion",
    "silent",
    "loud",
    "default_permissions",
];

impl FromStr for MountOption {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        // A line of fstab(5) from Windows ends with a carriage return.
        let word = word.trim_start().trim_end_matches('\r');
        let (name, value) = word.split_once('=').map_or((word, None), |(name, value)| (name, Some(value)));
        match (name, value) {
            ("ro", None) => Ok(MountOption::ReadOnly(true)),
            ("rw", None) => Ok(MountOption::ReadOnly(false)),
            ("allow_other", None) => Ok(MountOption::AllowOther(true)),
            ("noallow_other", None) => Ok(MountOption::AllowOther(false)),
            ("exec", None) => Ok(MountOption::NoExec(false)),
            ("noexec", None) => Ok(MountOption::NoExec(true)),
            ("instance_credentials", None) => Ok(MountOption::InstanceCredentials),
            ("endpoint", Some(url)) => Ok(MountOption::Endpoint(url.to_owned())),
            ("region", Some(name)) => Ok(MountOption::Region(name.to_owned())),
            ("aws_profile", Some(name)) => Ok(MountOption::AwsProfile(name.to_owned())),
            ("azure_account", Some(name)) => Ok(MountOption::AzureAccount(name.to_owned())),
            ("anonymous", None) => Ok(MountOption::Anonymous),
            ("exclude", Some(pattern)) => Ok(MountOption::Exclude(pattern.to_owned())),
            ("nofill", None) => Ok(MountOption::NoFill),
            ("hide_snapshots", None) => Ok(MountOption::HideSnapshots),
            ("remount", None) => Ok(MountOption::Remount),
            ("commit", Some(seconds)) => seconds_in(seconds, 0..=u32::MAX.into()).map(MountOption::Commit),
            ("local_lock", Some("all")) => Ok(MountOption::LocalLocks(true)),
            ("local_lock", Some("none")) => Ok(MountOption::LocalLocks(false)),
            ("hard", None) => Ok(MountOption::Soft(false)),
            ("soft", None) => Ok(MountOption::Soft(true)),
            ("timeo", Some(seconds)) => seconds_in(seconds, 1..=86_400).map(MountOption::Timeout),
            ("umount_timeo", Some(seconds)) => {
                seconds_in(seconds, 0..=UNMOUNT_TIMEOUT.as_secs()).map(MountOption::UnmountTimeout)
            }
            ("restarts", Some(count)) => {
                count.parse().map(MountOption::Restarts).map_err(|_| format!("'{count}' is not a number like 5"))
            }
            ("cache_dir", Some(dir)) if !dir.is_empty() => Ok(MountOption::CacheDir(dir.into())),
            ("cache_size", Some(size)) => size.parse().map(MountOption::CacheSize),
            ("cache_group", Some(name)) => group_name(name).map(MountOption::CacheGroup),
            ("group_size", Some(size)) => CacheSize::of_cache(size).map(MountOption::GroupSize),
            ("group_listen", Some(addr)) => listen_address(addr).map(MountOption::GroupListen),
            ("memory", Some(size)) => size.parse().map(MountOption::Memory),
            ("read_buffers", Some(size)) => match size.parse()? {
                ByteSize(1..READ_BUFFER_BYTES_MIN) => {
                    Err(format!("'{size}' is less than 1 MiB: write a size like 512M"))
                }
                ByteSize(bytes) => Ok(MountOption::ReadBuffers(bytes)),
            },
            ("eviction", Some(name)) => {
                name.parse().map(MountOption::EvictionKind).map_err(|error: Error| error.to_string())
            }
            ("prefetch", Some(name)) => {
                name.parse().map(MountOption::Prefetch).map_err(|error: Error| error.to_string())
            }
            ("metrics", Some(addr)) => Ok(MountOption::Metrics(addr.to_owned())),
            (name, Some(_)) if LISTED_BY_KERNEL.contains(&name) => Ok(MountOption::Ignored),
            _ if IGNORED.contains(&word) => Ok(MountOption::Ignored),
            _ if ["x-", "X-", "comment"].iter().any(|start| name.starts_with(start)) => Ok(MountOption::Ignored),
            _ => {
                let known = "ro, rw, allow_other, noallow_other, cache_dir=DIR, cache_size=SIZE, eviction=POLICY";
                let ours = "prefetch=POLICY, metrics=ADDR, commit=SECONDS, local_lock=all|none, exec, noexec, remount, \
                            hard, soft, timeo=SECONDS, umount_timeo=SECONDS, memory=SIZE, read_buffers=SIZE, \
                            hide_snapshots, instance_credentials, cache_group=NAME, group_size=SIZE, group_listen=ADDR, \
                            restarts=N, nofill, endpoint=URL, region=NAME, aws_profile=NAME, azure_account=NAME, \
                            anonymous, exclude=PATTERN";
                let common = IGNORED.join(", ");
                Err(format!("supported options are {known}, {ours}; and {common}"))
            }
        }
    }
}

fn seconds_in(text: &str, range: RangeInclusive<u64>) -> Result<Duration, String> {
    units::seconds_in(text, range).map(Duration::from_secs)
}

/// The value of the last option of a kind.
macro_rules! last {
    ($args:expr, $kind:ident) => {{
        let mut latest_first = $args.options.iter().rev();
        latest_first.find_map(|word| if let MountOption::$kind(value) = word { Some(value) } else { None })
    }};
}

impl MountArgs {
    pub fn mountpoint(&self) -> &Path {
        self.second.as_ref().unwrap_or(&self.first).as_ref()
    }

    /// The URL of the objects, if they are mounted without a cluster.
    pub fn url(&self) -> Option<&OsStr> {
        self.second.as_ref().map(|_| self.first.as_os_str())
    }

    /// How the objects of [`MountArgs::url`] are reached. The option `instance_credentials` is not in it.
    pub fn bucket(&self) -> BucketArgs {
        BucketArgs {
            endpoint: last!(self, Endpoint).or(self.bucket.endpoint.as_ref()).cloned(),
            region: last!(self, Region).or(self.bucket.region.as_ref()).cloned(),
            aws_profile: last!(self, AwsProfile).or(self.bucket.aws_profile.as_ref()).cloned(),
            azure_account: last!(self, AzureAccount).or(self.bucket.azure_account.as_ref()).cloned(),
            anonymous: self.bucket.anonymous || self.options.contains(&MountOption::Anonymous),
            ..self.bucket
        }
    }

    /// The credentials for the bucket, or for the origins of lazy files.
    pub fn origin_access(&self) -> Access {
        let mut access = self.bucket().access();
        access.instance_credentials |= self.has_instance_credentials();
        access
    }

    /// The patterns of all options `exclude`.
    pub fn excluded(&self) -> Vec<String> {
        let pattern = |option: &MountOption| match option {
            MountOption::Exclude(pattern) => Some(pattern.clone()),
            _ => None,
        };
        self.options.iter().filter_map(pattern).collect()
    }

    /// Whether the option `nofill` is given.
    pub fn is_without_filling(&self) -> bool {
        self.options.contains(&MountOption::NoFill)
    }

    /// The cache directory, if given. Here and below, the last option wins, and options override flags.
    pub fn cache_dir(&self) -> Option<&Path> {
        last!(self, CacheDir).or(self.cache_dir.as_ref()).map(Deref::deref)
    }

    /// The size of the cache.
    pub fn cache_size(&self) -> CacheSize {
        last!(self, CacheSize).copied().unwrap_or(self.cache_size)
    }

    /// The settings of the cache group.
    pub fn group(&self) -> GroupArgs {
        GroupArgs {
            cache_group: last!(self, CacheGroup).or(self.group.cache_group.as_ref()).cloned(),
            group_size: last!(self, GroupSize).copied().or(self.group.group_size),
            group_listen: last!(self, GroupListen).or(self.group.group_listen.as_ref()).cloned(),
        }
    }

    /// The memory budget, if given.
    pub fn memory(&self) -> Option<MemorySize> {
        last!(self, Memory).copied().or(self.memory)
    }

    /// The memory for readahead, if given.
    pub fn read_buffer_bytes(&self) -> Option<u64> {
        last!(self, ReadBuffers).copied()
    }

    /// The eviction policy.
    pub fn eviction(&self) -> EvictionKind {
        last!(self, EvictionKind).copied().unwrap_or(self.eviction)
    }

    /// The prefetch policy.
    pub fn prefetch(&self) -> Prefetch {
        last!(self, Prefetch).copied().unwrap_or(self.prefetch)
    }

    /// Whether the mount is read-only, if given.
    pub fn read_only(&self) -> Option<bool> {
        last!(self, ReadOnly).copied()
    }

    /// Whether running programs is forbidden, if given.
    pub fn no_exec(&self) -> Option<bool> {
        last!(self, NoExec).copied()
    }

    /// Where to serve metrics, if given.
    pub fn metrics(&self) -> Option<&str> {
        last!(self, Metrics).or(self.metrics.as_ref()).map(Deref::deref)
    }

    /// Whether to change an existing mount.
    pub fn is_remount(&self) -> bool {
        self.options.contains(&MountOption::Remount)
    }

    /// The interval for committing appended data, if given. Zero disables it.
    pub fn commit_interval(&self) -> Option<Duration> {
        last!(self, Commit).copied()
    }

    /// Whether locks hold on this machine only.
    pub fn has_local_locks(&self) -> bool {
        last!(self, LocalLocks).copied().unwrap_or(false)
    }

    pub fn hides_snapshots(&self) -> bool {
        self.options.contains(&MountOption::HideSnapshots)
    }

    /// How long operations wait while the cluster does not respond.
    pub fn retry_timeout(&self) -> Duration {
        let is_soft = last!(self, Soft).copied();
        let limit = last!(self, Timeout).copied();
        if is_soft == Some(true) { limit.unwrap_or(SOFT_TIMEOUT) } else { Duration::MAX }
    }

    /// How long an unmount waits for the cluster.
    pub fn unmount_timeout(&self) -> Duration {
        last!(self, UnmountTimeout).copied().unwrap_or(UNMOUNT_TIMEOUT)
    }

    /// How many servers in a row may end at once. With 0, the mount has no keeper.
    pub fn restarts_max(&self) -> u32 {
        last!(self, Restarts).copied().unwrap_or(RESTARTS_DEFAULT)
    }

    /// Whether origins may be read with the role of the instance.
    pub fn has_instance_credentials(&self) -> bool {
        self.options.contains(&MountOption::InstanceCredentials)
    }

    /// Whether other users may use the mount, if given.
    pub fn allow_other(&self) -> Option<bool> {
        last!(self, AllowOther).copied()
    }
}

/// Translates the command line of a mount(8) helper, `mount.fuse.torchfs METAS[:/PATH]|URL MOUNTPOINT [-sfnv]
/// [-o OPTIONS] [-t TYPE]`, into one of `torchfs mount`. Without such a helper, mount(8) calls that of libfuse, which calls `torchfs`
/// with the same words. Returns `None` if the program was called in another way.
pub fn translate_mount_helper(words: &[OsString]) -> Option<Vec<OsString>> {
    let name = Path::new(words.first()?).file_name()?.to_str()?;
    if !name.starts_with("mount.") && !words.get(1).is_some_and(|word| is_mount_source(word)) {
        return None;
    }
    let mut line: Vec<OsString> = ["torchfs", "--quiet", "mount", "--background"].map(OsString::from).to_vec();
    let mut places = Vec::new();
    let mut words = words[1..].iter();
    while let Some(word) = words.next() {
        match word.to_str() {
            Some("-o") => line.extend([OsString::from("-o"), words.next().cloned().unwrap_or_default()]),
            Some("-t" | "-N") => drop(words.next()),
            Some("-f") => line.push("--fake".into()),
            Some("-s" | "-n" | "-v") => {}
            _ => places.push(word),
        }
    }
    let mut places = places.into_iter().peekable();
    if let Some(source) = places.next_if(|source| !is_url(source)) {
        let (metas, subdir) = split_mount_source(source);
        line.extend([OsString::from("--meta"), metas.to_owned()]);
        if let Some(subdir) = subdir {
            line.extend([OsString::from("--subdir"), subdir.to_owned()]);
        }
    }
    line.push("--".into());
    line.extend(places.cloned());
    Some(line)
}

/// Splits `METAS[:/PATH]`.
fn split_mount_source(source: &OsStr) -> (&OsStr, Option<&OsStr>) {
    let end = source.as_bytes().windows(2).position(|bytes| bytes == b":/");
    let (metas, subdir) = source.as_bytes().split_at(end.unwrap_or(source.len()));
    (OsStr::from_bytes(metas), subdir.get(1..).map(OsStr::from_bytes))
}

fn is_url(source: &OsStr) -> bool {
    is_bucket_source(&source.to_string_lossy())
}

/// Whether a word is a URL or lists metadata nodes, as no command does.
fn is_mount_source(word: &OsStr) -> bool {
    let metas = split_mount_source(word).0.to_str();
    is_url(word)
        || metas.is_some_and(|metas| !metas.starts_with('-') && metas.split(',').all(|addr| address(addr).is_ok()))
}

#[cfg(test)]
mod tests {
    use super::super::{Cli, CliCommand, GlobalArgs};
    use super::*;
    use clap::Parser;

    fn mount(words: &[&str]) -> Result<(GlobalArgs, MountArgs), clap::Error> {
        let words: Vec<OsString> = words.iter().map(OsString::from).collect();
        let cli = Cli::try_parse_from(translate_mount_helper(&words).unwrap_or(words))?;
        let CliCommand::Mount(mount) = cli.command else { panic!("{:?}", cli.command) };
        Ok((cli.global, mount))
    }

    #[test]
    fn options_equal_flags_and_the_last_one_wins() {
        let (_, plain) = mount(&["torchfs", "mount", "/m"]).expect("parses");
        assert_eq!((plain.read_only(), plain.allow_other(), plain.cache_dir()), (None, None, None));
        assert!(!plain.is_remount() && plain.no_exec().is_none());
        let words = "ro,strictatime,lazytime,_netdev,nofail,x-systemd.automount,noexec,allow_other,cache_dir=/c,\
                     cache_size=1G,rw";
        let (_, given) = mount(&["torchfs", "mount", "--cache-dir", "/other", "-o", words, "/m"]).expect("parses");
        assert_eq!((given.read_only(), given.allow_other()), (Some(false), Some(true)));
        assert_eq!((given.cache_dir(), given.cache_size()), (Some(Path::new("/c")), CacheSize::Bytes(1 << 30)));
        assert!(!plain.has_local_locks() && given.no_exec() == Some(true));
        let retry_timeout = |words| mount(&["torchfs", "mount", "-o", words, "/m"]).expect("parses").1.retry_timeout();
        assert_eq!((plain.retry_timeout(), retry_timeout("timeo=5")), (Duration::MAX, Duration::MAX));
        assert_eq!((retry_timeout("soft"), retry_timeout("soft,timeo=5")), (SOFT_TIMEOUT, Duration::from_secs(5)));
        assert_eq!((retry_timeout("soft,hard"), plain.unmount_timeout()), (Duration::MAX, UNMOUNT_TIMEOUT));
        let words = "cache_size=25%,read_buffers=64M,eviction=lfu,prefetch=history,local_lock=all,commit=30";
        let (_, given) = mount(&["torchfs", "mount", "--eviction", "fifo", "-o", words, "/m"]).expect("parses");
        assert!(given.has_local_locks());
        assert_eq!((plain.commit_interval(), given.commit_interval()), (None, Some(Duration::from_secs(30))));
        assert_eq!(given.read_buffer_bytes(), Some(64 << 20));
        let (_, limited) = mount(&["torchfs", "mount", "--memory", "1G", "-o", "memory=2G", "/m"]).expect("parses");
        assert_eq!(limited.memory(), "2G".parse().ok());
        assert!("memory=512".parse::<MountOption>().expect_err("it has no unit").contains("the minimum is 256 MiB"));
        "read_buffers=256".parse::<MountOption>().expect_err("it has no unit");
        assert_eq!((given.cache_size(), given.eviction()), (CacheSize::Percent(25.0), EvictionKind::Lfu));
        assert_eq!((plain.prefetch(), given.prefetch()), (Prefetch::Auto, Prefetch::History));
        let (sizes, words) = (
            ["cache_size=much", "cache_size=10", "cache_size=0%", "cache_size=101%"],
            ["read_only", "ro=1", "cache_dir=", "local_lock=flock"],
        );
        let others = ["eviction=mru", "prefetch=oracle", "commit=1.5", "commit", "timeo=0"];
        for bad in sizes.into_iter().chain(words).chain(others) {
            let error = mount(&["torchfs", "mount", "-o", bad, "/m"]).expect_err(bad).to_string();
            assert!(error.contains(bad), "{error}");
        }
    }

    #[test]
    fn a_cache_group_is_a_flag_or_an_option_and_an_empty_name_is_none() {
        let group =
            |words: &[&str]| mount(&[&["torchfs", "mount", "/m"][..], words].concat()).expect("parses").1.group();
        let given = group(&["--cache-group", "a", "--group-size=75%", "-o", "cache_group=b,group_listen=h:7300"]);
        assert_eq!(given.flags(), ["--cache-group=b", "--group-size=75%", "--group-listen=h:7300"]);
        let options = given.options(400).expect("a group");
        assert_eq!((options.size_bytes, options.listen.as_deref(), options.serves), (Some(300), Some("h:7300"), true));
        let off = group(&["--cache-group", "a", "-o", "group_size=1G,cache_group="]);
        assert!(off.check().is_ok() && off.options(400).is_none());
        assert!(group(&["--group-size", "1G"]).check().is_err());
        for bad in ["cache_group", "cache_group=a\nb", "group_size=100", "group_size=101%", "group_listen=7300"] {
            bad.parse::<MountOption>().expect_err(bad);
        }
    }

    #[test]
    fn a_mount_helper_mounts_in_the_background() {
        let line = ["/sbin/mount.fuse.torchfs", "a:1,b:1", "/m", "-n", "-o", "rw,noallow_other", "-t", "fuse.torchfs"];
        let (global, given) = mount(&line).expect("parses");
        assert_eq!(global.meta, ["a:1", "b:1"]);
        assert!(global.quiet && given.background && given.mountpoint() == Path::new("/m"));
        assert_eq!(given.allow_other(), Some(false));
        let remount = ["mount.fuse.torchfs", "[::1]:1,b:1:/a b/c", "/m", "-o", "ro,remount,user_id=0,group_id=0"];
        let (global, given) = mount(&remount).expect("parses");
        assert_eq!(global.meta, ["[::1]:1", "b:1"]);
        assert!(given.is_remount() && given.subdir.expect("is given").bytes() == b"/a b/c");
        assert!(!given.fake && mount(&["mount.fuse.torchfs", "a:1", "/m", "-f"]).expect("parses").1.fake);
        assert!(mount(&["mount.fuse.torchfs", "a:1"]).is_err(), "no mountpoint");
    }

    #[test]
    fn a_url_is_a_source_of_both_helpers() {
        for helper in ["mount.fuse.torchfs", "torchfs"] {
            let (global, given) = mount(&[helper, "s3://b/p", "/m", "-o", "rw,region=r,anonymous"]).expect("parses");
            assert_eq!((given.url(), given.mountpoint()), (Some("s3://b/p".as_ref()), Path::new("/m")));
            assert!(global.meta.is_empty() && given.subdir.is_none() && given.background);
            assert_eq!((given.bucket().region.as_deref(), given.bucket().anonymous), (Some("r"), true));
        }
    }

    #[test]
    fn the_helper_of_libfuse_calls_the_program_without_a_command() {
        let line = ["torchfs", "127.0.0.1:7100,b:1:/images", "/m", "-o", "rw,dev,suid"];
        let (global, given) = mount(&line).expect("parses");
        assert_eq!(global.meta, ["127.0.0.1:7100", "b:1"]);
        assert!(global.quiet && given.background && given.subdir.expect("is given").bytes() == b"/images");
        for word in ["mount", "--meta=a:1", "a:1,ls", ":/images"] {
            assert_eq!(translate_mount_helper(&["torchfs", word, "/m"].map(OsString::from)), None, "{word}");
        }
    }
}
