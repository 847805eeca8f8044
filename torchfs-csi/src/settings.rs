//! [`MountSettings`]: the attributes and mount options of a volume, after they were checked.
//!
//! The author of any pod writes them, and a privileged process uses them. So only listed keys and options pass.

use crate::error::Result;
use crate::quantity::parse_bytes;
use std::collections::BTreeMap;
use tonic::Status;

/// The name of the CSIDriver, and the provisioner of its StorageClasses.
pub const DRIVER_NAME: &str = "csi.torchfs.io";
/// The directory in TorchFS that a mount pod or the Secret of a claim is for.
pub const PATH_ANNOTATION: &str = "csi.torchfs.io/path";

const ATTRIBUTES: [&str; 6] = ["path", "snapshot", "cacheGroup", "cacheSize", "memory", "mountOptions"];
const FLAG_OPTIONS: [&str; 7] = ["ro", "rw", "exec", "noexec", "hard", "soft", "hide_snapshots"];
const VALUE_OPTIONS: [&str; 6] = ["timeo", "commit", "local_lock", "eviction", "prefetch", "group_size"];
/// Every mount has these.
const IMPLIED_OPTIONS: [&str; 3] = ["noatime", "nodev", "nosuid"];
const PATH_BYTES_MAX: usize = 1024;
/// Twice the smallest budget of a mount.
const MEMORY_BYTES_MIN: u64 = 512 << 20;
const CACHE_BYTES_MIN: u64 = 1 << 20;

/// What a mount gets of its node.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct MountLimits {
    /// Memory limit of a mount pod whose volume names none
    #[arg(long, value_parser = parse_bytes)]
    pub memory: u64,
    /// Largest memory limit that a volume may name
    #[arg(long, value_parser = parse_bytes)]
    pub max_memory: u64,
    /// Cache size of a volume that names none
    #[arg(long, value_parser = parse_bytes)]
    pub cache_size: u64,
    /// Largest cache size that a volume may name
    #[arg(long, value_parser = parse_bytes)]
    pub max_cache_size: u64,
}

/// Volumes share a mount only if these and their tokens are equal.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct MountSettings {
    /// The mounted directory, with the label of a snapshot.
    pub path: String,
    /// The limit of the mount pod.
    pub memory_bytes: u64,
    pub cache_bytes: u64,
    cache_group: Option<String>,
    options: Vec<String>,
}

impl MountSettings {
    pub fn parse(attributes: &BTreeMap<String, String>, options: &[String], limits: &MountLimits) -> Result<Self> {
        if let Some(key) = attributes.keys().find(|key| !ATTRIBUTES.contains(&key.as_str())) {
            return invalid(format!("unknown attribute {key:?}; known are {}", ATTRIBUTES.join(", ")));
        }
        let Some(path) = attributes.get("path") else {
            return invalid("the attribute path is missing: it names the directory to mount, like /datasets".into());
        };
        let mut path = normal_path(path)?;
        if let Some(label) = attributes.get("snapshot") {
            if label.is_empty() || label.contains(['@', '/']) {
                return invalid(format!("snapshot {label:?} is not a label like v3"));
            }
            path = normal_path(&format!("{path}@{label}"))?;
        }
        let cache_group = attributes.get("cacheGroup").filter(|name| !name.is_empty()).cloned();
        if let Some(name) = cache_group.as_ref().filter(|name| !is_word(name, "._-")) {
            return invalid(format!("cacheGroup {name:?} must have up to 64 letters, digits, '.', '_' and '-'"));
        }
        let size = |key: &str, default: u64, min: u64, max: u64| {
            let Some(text) = attributes.get(key) else { return Ok(default) };
            match parse_bytes(text) {
                Ok(bytes) if (min..=max).contains(&bytes) => Ok(bytes),
                Ok(_) => invalid(format!("{key} {text} is not between {}Mi and {}Mi", min >> 20, max >> 20)),
                Err(reason) => invalid(format!("{key} {reason}")),
            }
        };
        Ok(MountSettings {
            path,
            memory_bytes: size("memory", limits.memory, MEMORY_BYTES_MIN, limits.max_memory)?,
            cache_bytes: size("cacheSize", limits.cache_size, CACHE_BYTES_MIN, limits.max_cache_size)?,
            cache_group,
            options: permitted_options(options.iter().chain(attributes.get("mountOptions")))?,
        })
    }

    /// The flags of `torchfs mount`. Each value is joined to its flag, so that it cannot be taken for another one.
    pub fn flags(&self) -> Vec<String> {
        // The other half is for what comes on top of the budget, such as orders and the kernel's inodes.
        let mut flags =
            vec![format!("--memory={}", self.memory_bytes / 2), format!("--cache-size={}", self.cache_bytes)];
        flags.extend((self.path != "/").then(|| format!("--subdir={}", self.path)));
        flags.extend(self.cache_group.iter().map(|name| format!("--cache-group={name}")));
        flags.extend(self.options.iter().map(|option| format!("-o{option}")));
        flags
    }
}

/// Returns the path without repeated and trailing slashes. `torchfs` would expand a pattern, so none passes.
fn normal_path(path: &str) -> Result<String> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if path.len() > PATH_BYTES_MAX {
        invalid(format!("the path has {} bytes, and the maximum is {PATH_BYTES_MAX}", path.len()))
    } else if !path.starts_with('/') || names.iter().any(|name| [".", ".."].contains(name)) {
        invalid(format!("path {path:?} must begin with '/', and contain neither '.' nor '..' as a name"))
    } else if path.contains(|c: char| c.is_control() || "*?[\\".contains(c)) {
        invalid(format!("path {path:?} must contain no control character and none of * ? [ \\"))
    } else {
        Ok(format!("/{}", names.join("/")))
    }
}

fn permitted_options<'a>(lists: impl Iterator<Item = &'a String>) -> Result<Vec<String>> {
    let options = lists.flat_map(|list| list.split(',')).map(str::trim);
    let options = options.filter(|option| !option.is_empty() && !IMPLIED_OPTIONS.contains(option));
    let check = |option: &str| match option.split_once('=') {
        None if FLAG_OPTIONS.contains(&option) => Ok(option.to_owned()),
        Some((name, value)) if VALUE_OPTIONS.contains(&name) && is_word(value, ".%") => Ok(option.to_owned()),
        _ => invalid(format!(
            "mount option {option:?} is not permitted; permitted are {}, {}=",
            FLAG_OPTIONS.join(", "),
            VALUE_OPTIONS.join("=, ")
        )),
    };
    options.map(check).collect()
}

fn is_word(text: &str, punctuation: &str) -> bool {
    (1..=64).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn invalid<T>(message: String) -> Result<T> {
    Err(Status::invalid_argument(message))
}

#[cfg(test)]
pub mod tests {
    use super::*;

    pub const LIMITS: MountLimits =
        MountLimits { memory: 1 << 30, max_memory: 2 << 30, cache_size: 1 << 20, max_cache_size: 1 << 30 };

    pub fn parse(attributes: &[(&str, &str)]) -> Result<MountSettings> {
        let attributes = attributes.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect();
        MountSettings::parse(&attributes, &[], &LIMITS)
    }

    #[test]
    fn attributes_become_flags() {
        let attributes = [
            ("path", "//my data/"),
            ("snapshot", "v3"),
            ("cacheGroup", "-job7"),
            ("memory", "512Mi"),
            ("mountOptions", "noatime, soft,timeo=5"),
        ];
        let expected =
            "--memory=268435456|--cache-size=1048576|--subdir=/my data@v3|--cache-group=-job7|-osoft|-otimeo=5";
        assert_eq!(parse(&attributes).unwrap().flags().join("|"), expected);
        assert_eq!(parse(&[("path", "/"), ("snapshot", "v3")]).unwrap().path, "/@v3");
    }

    #[test]
    fn a_bad_attribute_is_named() {
        assert!(parse(&[]).unwrap_err().message().contains("path is missing"));
        for (key, value, cause) in [
            ("cachesize", "1Gi", "unknown attribute \"cachesize\""),
            ("path", "data", "must begin with '/'"),
            ("path", "/a/../b", "'..'"),
            ("path", "/a*", "none of *"),
            ("snapshot", "v3/../b", "not a label"),
            ("snapshot", "v?", "none of *"),
            ("cacheGroup", "a b", "cacheGroup \"a b\""),
            ("memory", "100Mi", "between 512Mi and 2048Mi"),
            ("cacheSize", "2Gi", "between 1Mi and 1024Mi"),
            ("cacheSize", "50%", "not a size"),
            ("mountOptions", "soft,cache_dir=/etc", "\"cache_dir=/etc\" is not permitted"),
            ("mountOptions", "instance_credentials", "not permitted"),
            ("mountOptions", "suid", "not permitted"),
            ("mountOptions", "timeo=1 metrics=:80", "not permitted"),
        ] {
            let error = parse(&[("path", "/a"), (key, value)]).unwrap_err();
            assert!(error.message().contains(cause), "{key}={value}: {}", error.message());
        }
    }
}
