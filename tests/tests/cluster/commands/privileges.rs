//! Protection from other users of the same machine.

use super::administration::{UpProcess, ports};
use super::{CliFixture, torchfs};
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use torchfs_tests::{CommandOutput, binary, run, run_with_input};

fn mode(path: &Path) -> u32 {
    fs::symlink_metadata(path).unwrap_or_else(|error| panic!("{}: {error}", path.display())).mode() & 0o7777
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).expect("chmod");
}

/// All files below a directory that other users can access.
fn open_to_others(directory: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).expect("lists") {
        let path = entry.expect("an entry").path();
        // A database may remove its files in the meantime.
        let Ok(metadata) = path.symlink_metadata() else { continue };
        if metadata.is_dir() {
            open_to_others(&path, found);
        }
        if metadata.mode() & 0o077 != 0 {
            found.push(path);
        }
    }
}

#[test]
fn other_users_cannot_read_cluster_and_cache_files() {
    let directory = tempfile::tempdir().expect("temporary directory");
    let (data, mountpoint) = (directory.path().join("data"), directory.path().join("mount"));
    // Permissions as set by earlier releases.
    fs::create_dir(&data).expect("mkdir");
    set_mode(&data, 0o755);
    let port = ports();
    let mut words = vec!["--port", &port];
    let has_fuse = Path::new("/dev/fuse").exists();
    if has_fuse {
        words.extend(["--mount", mountpoint.to_str().expect("UTF-8")]);
    }
    let up = UpProcess::start(&data, &words);
    let put = run_with_input(torchfs(["put", "-", "/secret"]).args(["--meta", up.metas()]), b"secret");
    assert_eq!(put.code, Some(0), "{put:?}");
    if has_fuse {
        assert_eq!(fs::read(mountpoint.join("secret")).expect("reads"), b"secret");
    }
    let mut found = Vec::new();
    open_to_others(&data, &mut found);
    assert_eq!((mode(&data), found), (0o700, Vec::new()));
    assert_eq!(up.stop(), Some(0));
    if has_fuse {
        assert_eq!(mode(&mountpoint), 0o755, "others may use the mount");
    }
}

#[test]
#[ignore = "long tier"]
fn a_directory_of_another_user_is_refused_unless_they_called_sudo() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may give files to another user");
        return;
    }
    let directory = tempfile::tempdir().expect("temporary directory");
    let theirs = directory.path().join("theirs");
    fs::create_dir(&theirs).expect("mkdir");
    std::os::unix::fs::chown(&theirs, Some(1234), Some(1234)).expect("chown");
    let mountpoint = directory.path().join("mountpoint");
    fs::create_dir(&mountpoint).expect("mkdir");
    let point = mountpoint.to_str().expect("UTF-8");
    for path in [theirs.clone(), theirs.join("new")] {
        let path = path.to_str().expect("UTF-8");
        let nowhere = ["--meta", "127.0.0.1:1"];
        let up = ["up", "--port", "31990", "--data", path];
        let meta = ["meta", "--id", "1", "--listen", "127.0.0.1:0", "--peers", "1=127.0.0.1:31990", "--data", path];
        let mount = ["mount", "--background", point, nowhere[0], nowhere[1], "--cache-dir", path];
        for words in [&up[..], &meta, &mount] {
            let refused = run(&mut torchfs(words));
            assert_eq!(refused.code, Some(5), "{words:?}: {refused:?}");
            assert!(
                refused.stderr.contains("uid 1234") && refused.stderr.contains("choose another"),
                "{}",
                refused.stderr
            );
        }
        // The file system is mounted and waits for its cluster.
        for words in [&mount[..], &["umount", point]] {
            let accepted = run(torchfs(words).env("SUDO_UID", "1234"));
            assert_eq!(accepted.code, Some(0), "{words:?}: {accepted:?}");
        }
    }
}

/// Runs a command under a umask.
fn run_with_umask(fixture: &CliFixture, umask: &str, words: &[&str], input: &[u8]) -> CommandOutput {
    let mut shell = Command::new("sh");
    shell.args(["-c", &format!("umask {umask} && exec \"$@\""), "sh"]).arg(binary()).args(words);
    fixture.give_access(&mut shell);
    run_with_input(&mut shell, input)
}

#[test]
#[ignore = "long tier"]
fn put_mkdir_and_get_follow_the_umask() {
    let fixture = CliFixture::start();
    let source = fixture.path("source");
    fs::create_dir(&source).expect("mkdir");
    fs::write(source.join("f"), "x").expect("writes");
    set_mode(&source, 0o775);
    set_mode(&source.join("f"), 0o664);
    let (source, file) = (source.to_str().expect("UTF-8"), source.join("f"));
    let (file, back) = (file.to_str().expect("UTF-8"), fixture.path("back"));
    for words in [
        &["mkdir", "-p", "/made/below"][..],
        &["put", "-", "/stdin"],
        &["put", file, "/file"],
        &["put", "-r", source, "/tree"],
        &["put", "-rp", source, "/exact"],
        &["get", "-r", "/exact", back.to_str().expect("UTF-8")],
    ] {
        let finished = run_with_umask(&fixture, "027", words, b"x");
        assert_eq!((finished.code, finished.messages().as_str()), (Some(0), ""), "{words:?}");
    }
    for (path, expected) in [
        ("/made", 0o750),
        ("/made/below", 0o750),
        ("/stdin", 0o640),
        ("/file", 0o640),
        ("/tree", 0o750),
        ("/tree/f", 0o640),
        ("/exact", 0o775),
        ("/exact/f", 0o664),
    ] {
        let attr = fixture.runtime.block_on(async { fixture.cluster.client().await?.stat(path).await });
        assert_eq!(format!("{:o}", attr.expect("is there").mode), format!("{expected:o}"), "{path}");
    }
    assert_eq!((mode(&back), mode(&back.join("f"))), (0o750, 0o640));
}

#[test]
fn get_reports_omitted_setuid_bits_and_devices() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may make devices");
        return;
    }
    let fixture = CliFixture::start();
    let source = fixture.path("source");
    fs::create_dir(&source).expect("mkdir");
    fs::write(source.join("program"), "x").expect("writes");
    set_mode(&source.join("program"), 0o4755);
    let made = run(Command::new("mknod").arg(source.join("null")).args(["c", "1", "3"]));
    assert_eq!(made.code, Some(0), "{made:?}");
    fixture.ok(["put", "-rp", source.to_str().expect("UTF-8"), "/t"]);

    let (safe, all) = (fixture.path("safe"), fixture.path("all"));
    let got = fixture.run(["get", "-r", "/t", safe.to_str().expect("UTF-8")]);
    assert_eq!(got.code, Some(0));
    assert!(got.stderr.contains("1 copied without setuid") && got.stderr.contains("-p keeps it"), "{}", got.stderr);
    assert!(got.stderr.contains("1 device nodes skipped") && got.stderr.contains("--devices"), "{}", got.stderr);
    assert_eq!((mode(&safe.join("program")), safe.join("null").exists()), (0o755, false));
    fixture.ok(["get", "-rp", "--devices", "/t", all.to_str().expect("UTF-8")]);
    assert_eq!((mode(&all.join("program")), all.join("null").exists()), (0o4755, true));
}

/// `get` follows a link to a pipe or device, so the link must not belong to another user.
#[test]
fn get_follows_no_device_links_of_other_users() {
    if !rustix::process::geteuid().is_root() {
        torchfs_skip::skip("only root may give links to another user");
        return;
    }
    let fixture = CliFixture::start();
    assert_eq!(run_with_input(&mut fixture.command(["put", "-", "/f"]), b"x").code, Some(0));
    let link = fixture.path("link");
    symlink("/dev/null", &link).expect("links");
    let shown = link.to_str().expect("UTF-8");
    fixture.ok(["get", "/f", shown]);
    std::os::unix::fs::lchown(&link, Some(1234), None).expect("chown");
    let refused = fixture.fails(5, ["get", "/f", shown]);
    assert!(refused.contains("link of another user"), "{refused}");
}

#[test]
fn the_error_names_an_unusable_cache_directory() {
    let fixture = CliFixture::start();
    let (mountpoint, cache) = (fixture.path("mnt"), fixture.path("photos"));
    fs::create_dir(&mountpoint).expect("mkdir");
    fs::create_dir(&cache).expect("mkdir");
    fs::write(cache.join("photo.jpg"), "x").expect("writes");
    let [mountpoint, cache] = [&mountpoint, &cache].map(|path| path.to_str().expect("UTF-8"));
    let refused = run_with_umask(&fixture, "022", &["mount", mountpoint, "--cache-dir", cache], b"");
    assert!(refused.stderr.contains("it holds photo.jpg"), "{}", refused.stderr);
    assert!(!refused.stderr.contains("connect to"), "{}", refused.stderr);

    let refused = run_with_umask(&fixture, "022", &["mount", "/"], b"");
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(refused.stderr.contains("would hide all files"), "{}", refused.stderr);
}
