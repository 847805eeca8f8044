//! mount(8) and findmnt(8) with an fstab(5), in a separate mount namespace.

use std::fs;
use std::path::Path;
use std::process::Command;
use torchfs_tests::{Cluster, fuse_or_skip, run, write_file};

/// Adds the mount helper to /sbin, in this namespace only.
const SETUP: &str = r#"
set -eu
trap 'umount -l mnt 2> /dev/null || true' EXIT
mkdir -p real sbin mnt
mount --bind /sbin real
ln -s "$PWD"/real/* sbin
ln -sf "$TORCHFS" sbin/mount.fuse.torchfs
mount --bind sbin /sbin
"#;

/// Returns the output of a script that runs as root.
fn sh(cluster: &Cluster, script: &str) -> String {
    let mut shell = Command::new("unshare");
    shell.args(["--mount", "sh", "-c", &format!("{SETUP}{script}")]).current_dir(cluster.dir());
    shell.env("TORCHFS", torchfs_tests::binary()).env("META", cluster.meta_addrs());
    shell.env(torchfs_tests::CREDENTIALS, cluster.credentials());
    run(&mut shell).ok()
}

fn cluster_or_skip() -> Option<Cluster> {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("not root");
        return None;
    }
    fuse_or_skip().then(|| {
        let cluster = Cluster::start();
        write_file(&cluster.dir().join("source/f"), b"content\n");
        let source = cluster.dir().join("source");
        cluster.torchfs(["put", "-r", source.to_str().expect("UTF-8"), "/data"]).ok();
        cluster
    })
}

#[test]
fn an_entry_of_fstab_is_mounted_once_and_found_by_its_type() {
    let Some(cluster) = cluster_or_skip() else { return };
    let script = r#"
        options=_netdev,nofail,noexec,strictatime,lazytime,x-systemd.mount-timeout=30,cache_dir=$PWD/cache
        echo "$META:/data $PWD/mnt fuse.torchfs $options 0 0" > fstab
        mount -T fstab -a
        mount -T fstab -a
        grep -c " $PWD/mnt " /proc/self/mounts
        findmnt -n -t fuse.torchfs -o SOURCE,FSTYPE --target mnt
        findmnt -n -o OPTIONS mnt | grep -o noexec
        cat mnt/f
    "#;
    let expected = format!("1\n{}:/data fuse.torchfs\nnoexec\ncontent\n", cluster.meta_addrs());
    assert_eq!(sh(&cluster, script), expected);
}

/// Without a link in /sbin, mount(8) calls the helper of libfuse, which calls `torchfs` with a default `PATH`.
#[test]
#[ignore = "long tier"]
fn an_entry_of_fstab_is_mounted_without_a_helper_of_its_own() {
    if !Path::new("/sbin/mount.fuse3").exists() {
        torchfs_skip::skip("no mount.fuse3");
        return;
    }
    let Some(cluster) = cluster_or_skip() else { return };
    let script = r#"
        rm sbin/mount.fuse.torchfs
        mkdir bin
        ln -s "$TORCHFS" bin/torchfs
        mount --bind bin /usr/local/bin
        echo "$META:/data $PWD/mnt fuse.torchfs _netdev,nofail,ro,cache_dir=$PWD/cache 0 0" > fstab
        mount -T fstab -a
        findmnt -n -t fuse.torchfs -o SOURCE,FSTYPE --target mnt
        cat mnt/f
    "#;
    assert_eq!(sh(&cluster, script), format!("{}:/data fuse.torchfs\ncontent\n", cluster.meta_addrs()));
}

#[test]
#[ignore = "long tier"]
fn a_remount_takes_effect_and_keeps_the_other_options() {
    let Some(cluster) = cluster_or_skip() else { return };
    let script = r#"
        exec 2>&1
        state() { findmnt -n -o VFS-OPTIONS mnt; touch mnt/new || true; }
        mount -t fuse.torchfs -o noexec,cache_dir=$PWD/cache "$META" mnt
        mount -o remount,ro mnt
        state
        mount -o remount,rw mnt
        state
        exec 3> mnt/open
        mount -o remount,ro mnt || echo refused
        exec 3>&-
        "$TORCHFS" mount -o remount,ro mnt
        state
    "#;
    let text = sh(&cluster, script);
    let lines: Vec<&str> = text.lines().collect();
    let [ro, refused, rw, busy, hint @ .., again, refused_again] = lines.as_slice() else { panic!("{text}") };
    assert!(*ro == "ro,nosuid,nodev,noexec,noatime" && again == ro, "{text}");
    assert!(refused.contains("Read-only file system") && refused_again == refused, "{text}");
    assert_eq!(*rw, "rw,nosuid,nodev,noexec,noatime", "{text}");
    assert!(busy.contains("open for writing") && hint.last() == Some(&"refused"), "{text}");
}

/// fusermount3 mounts for ordinary users.
#[test]
#[ignore = "long tier"]
fn a_mount_of_an_ordinary_user_has_the_same_type_and_source() {
    let Some(cluster) = cluster_or_skip() else { return };
    fs::create_dir(cluster.dir().join("device")).expect("makes");
    // Whether ordinary users may open /dev/fuse depends on the machine.
    let script = r#"
        chmod 755 .
        mount -t tmpfs -o dev,mode=755 none device
        mknod -m 666 device/fuse c 10 229
        mount --bind device/fuse /dev/fuse
        mkdir -m 755 device/home device/home/mnt
        cp "$TORCHFS" device/torchfs
        mkdir -m 700 device/home/.config
        cp -r "$TORCHFS_CREDENTIALS" device/home/.config/torchfs
        chown -R nobody device/home
        cd device/home
        as() { setpriv --reuid nobody --clear-groups env -u TORCHFS_CREDENTIALS "HOME=$PWD" "$@"; }
        as ../torchfs --quiet mount --meta "$META" --background --subdir /data mnt
        findmnt -n -t fuse.torchfs -o SOURCE,FSTYPE mnt
        as cat mnt/f
        as ../torchfs umount mnt
        as ls mnt
        as ../torchfs --quiet mount --meta "$META" --background --subdir /data -o ro mnt
        as sh -c 'echo f > mnt/.torchfs/schedule'
        as grep -c '"entries": 1' mnt/.torchfs/schedule
        as ../torchfs umount mnt
        as ../torchfs --quiet mount --background "$URL" mnt
        findmnt -n -t fuse.torchfs -o SOURCE,FSTYPE mnt
        as cat mnt/f
        as ../torchfs umount mnt
    "#;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let hub = runtime.block_on(torchfs_objects::testing::MockHub::start());
    hub.put("a,b c/f", "object\n");
    let url = hub.url().join("a,b c/");
    let variables: Vec<_> =
        hub.variables(hub.address()).iter().map(|(name, value)| format!("{name}={value}")).collect();
    let script = format!("export {} URL='{url}'{script}", variables.join(" "));
    let expected = format!("{}:/data fuse.torchfs\ncontent\n1\n{url} fuse.torchfs\nobject\n", cluster.meta_addrs());
    assert_eq!(sh(&cluster, &script), expected);
}
