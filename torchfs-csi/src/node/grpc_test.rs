//! The calls of the CSI specification, with their repeats and error codes.
//!
//! The test runs in a mount namespace of its own. The API server and `torchfs` are mocks, and a tmpfs is the mount.

use super::super::messages::*;
use super::super::mount_pods::MountPods;
use super::super::state::NodePluginState;
use super::super::workloads::Workloads;
use super::*;
use crate::api::{mock, text};
use crate::mount_directory::{MountDirectory, MountPhase};
use crate::mount_table::MountInfoText;
use crate::settings::tests::LIMITS;
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use tonic::Code;
use tonic::codec::Codec;

const ROOT_VARIABLE: &str = "CSI_TEST_ROOT";
const MULTI_WRITER: i32 = 7;
const TORCHFS: &str = r#"#!/bin/sh
case "$*" in
*revoked*) exit 1 ;;
*"connect -") ! grep -q revoked || exit 5 ;;
*stat*/missing*) exit 3 ;;
*stat*/outage*) exit 6 ;;
*stat*/file*) echo '[{"type": "file"}]' ;;
*stat*) echo '[{"type": "directory"}]' ;;
*) echo '[]' ;;
esac"#;

/// A method with its encoded request.
struct CsiCall(&'static str, Vec<u8>);

fn target(root: &Path, pod: &str) -> PathBuf {
    root.join(format!("pods/{pod}/volumes/kubernetes.io~csi/volume/mount"))
}

fn set_mode(call: &mut NodePublishVolumeRequest, mode: i32) {
    call.volume_capability.as_mut().unwrap().access_mode = Some(VolumeAccessMode { mode });
}

fn set_path(call: &mut NodePublishVolumeRequest, path: &str) {
    call.volume_context.insert("path".into(), path.into());
}

fn service(root: &Path) -> Arc<NodeService> {
    let mut pods = BTreeMap::new();
    let api = mock::serve(move |method, path, body| {
        let name = path.rsplit('/').next().unwrap();
        let is_found = match method {
            "POST" if name == "pods" => {
                let directory = MountDirectory(text(&body["spec"]["containers"][0]["command"][3]).into());
                let flags = rustix::mount::MountFlags::empty();
                rustix::mount::mount("tmpfs", directory.mountpoint(), "tmpfs", flags, c"size=1m,nr_inodes=50").unwrap();
                let phases = [MountPhase::Running, MountPhase::Ready].map(|phase| directory.enter(phase).unwrap());
                pods.insert(text(&body["metadata"]["name"]).to_owned(), phases).is_none()
            }
            "DELETE" => pods.remove(name).is_some(),
            _ => name == "node" || pods.contains_key(name),
        };
        is_found.then(|| vec![json!({})])
    });
    let template = json!({"metadata": {"generateName": "mount-"}, "spec": {"containers": [{}]}});
    let pods = MountPods::new(api.clone(), "node", &template.to_string()).unwrap();
    let (workloads, state) = (Workloads { api, node: "node".into() }, NodePluginState::new(root.join("state"), 2));
    let publisher = Arc::new(VolumePublisher::new(pods, workloads, "meta:1".into(), state));
    Arc::new(NodeService { node: "node".into(), mounts_max: 2, limits: LIMITS, publisher, refusal: mpsc::channel(1).0 })
}

async fn send<A>(service: &Arc<NodeService>, CsiCall(method, message): &CsiCall) -> Result<A>
where
    A: Message + Default + 'static,
{
    let frame = [&[0], &(message.len() as u32).to_be_bytes()[..], message].concat();
    let request = http::Request::post(format!("/csi.v1.{method}"))
        .body(Body::new(http_body_util::Full::<prost::bytes::Bytes>::from(frame)));
    let response = service.clone().route(request.unwrap()).await;
    if let Some(failure) = Status::from_header_map(response.headers()) {
        return Err(failure);
    }
    let (decoder, status) = (ProstCodec::<(), A>::default().decoder(), response.status());
    Ok(tonic::Streaming::new_response(decoder, response.into_body(), status, None, None).message().await?.unwrap())
}

#[test]
fn every_call_answers_as_the_specification_says_also_when_repeated() {
    if let Some(root) = std::env::var_os(ROOT_VARIABLE) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        return runtime.block_on(Box::pin(check_calls(Path::new(&root))));
    }
    let unshare = || {
        let mut command = Command::new("unshare");
        command.arg("--mount").args((!rustix::process::geteuid().is_root()).then_some("--map-root-user"));
        command
    };
    if !unshare().arg("true").status().is_ok_and(|status| status.success()) {
        return torchfs_skip::skip("needs a mount namespace");
    }
    let directory = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
    let root = directory.path().canonicalize().unwrap();
    fs::write(root.join("torchfs"), TORCHFS).unwrap();
    fs::set_permissions(root.join("torchfs"), fs::Permissions::from_mode(0o755)).unwrap();
    let mut test = unshare();
    test.arg(std::env::current_exe().unwrap()).arg("every_call_answers_as_the_specification_says");
    test.env(ROOT_VARIABLE, &root).env("TMPDIR", &root);
    let output = test.env("PATH", format!("{}:{}", root.display(), std::env::var("PATH").unwrap())).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains("ok. 1 passed"), "{printed}{}", String::from_utf8_lossy(&output.stderr));
}

async fn check_calls(root: &Path) {
    let service = &service(root);
    let path = |pod| target(root, pod).display().to_string();
    let publish = |pod, change: fn(&mut NodePublishVolumeRequest)| {
        let access_mode = Some(VolumeAccessMode { mode: MULTI_WRITER });
        let mut call = NodePublishVolumeRequest {
            volume_id: "volume".into(),
            target_path: path(pod),
            volume_capability: Some(VolumeCapability { mount: Some(MountVolume::default()), access_mode }),
            readonly: false,
            secrets: [("token".into(), "one@meta:1".into())].into(),
            volume_context: [("path".into(), "/data".into())].into(),
        };
        change(&mut call);
        CsiCall("Node/NodePublishVolume", call.encode_to_vec())
    };
    let located = |method, id: &str, path| CsiCall(method, VolumeAtPath { volume_id: id.into(), path }.encode_to_vec());
    let unpublish = |id, path| located("Node/NodeUnpublishVolume", id, path);
    let stats = |id, path| located("Node/NodeGetVolumeStats", id, path);
    let plain = |method| CsiCall(method, Vec::new());
    let check = async |rows: Vec<(CsiCall, Code, &str)>| {
        for (number, (call, code, cause)) in rows.iter().enumerate() {
            for attempt in 1..=2 {
                let answer = send::<()>(service, call).await.err().unwrap_or_else(|| Status::ok(""));
                let is_right = answer.code() == *code && answer.message().contains(cause);
                assert!(is_right, "row {number}, {}, attempt {attempt}: {answer}; expected {code:?} {cause}", call.0);
            }
        }
    };
    for pod in ["a", "b", "c", "d"] {
        fs::create_dir_all(target(root, pod).parent().unwrap()).unwrap();
    }

    check(vec![
        (plain("Identity/GetPluginInfo"), Code::Ok, ""),
        (plain("Identity/GetPluginCapabilities"), Code::Ok, ""),
        (plain("Identity/Probe"), Code::Ok, ""),
        (plain("Controller/CreateVolume"), Code::Unimplemented, ""),
        (plain("Node/NodeStageVolume"), Code::Unimplemented, ""),
        (plain("Node/NodeUnstageVolume"), Code::Unimplemented, ""),
        (plain("Node/NodeExpandVolume"), Code::Unimplemented, ""),
        (publish("a", |call| call.volume_id.clear()), Code::InvalidArgument, "volume id"),
        (publish("a", |call| call.target_path.clear()), Code::InvalidArgument, "not absolute"),
        (publish("a", |call| call.volume_capability = None), Code::InvalidArgument, "capability"),
        (publish("a", |call| set_mode(call, 0)), Code::InvalidArgument, "access mode"),
        (publish("a", |call| call.secrets.clear()), Code::InvalidArgument, "nodePublishSecretRef"),
        (publish("a", |call| set_path(call, "data")), Code::InvalidArgument, "must begin with"),
        (publish("a", |call| call.volume_capability.as_mut().unwrap().mount = None), Code::FailedPrecondition, "block"),
        (publish("unshared", |_| ()), Code::FailedPrecondition, &format!("driver.kubeletDir={}", root.display())),
        (publish("a", |call| set_path(call, "/missing")), Code::NotFound, "/missing"),
        (publish("a", |call| set_path(call, "/file")), Code::InvalidArgument, "is a file"),
        (publish("a", |call| set_path(call, "/outage")), Code::Unavailable, "/outage"),
        (
            publish("a", |call| call.secrets = [("token".into(), "revoked@a".into())].into()),
            Code::PermissionDenied,
            "token",
        ),
        (stats("volume", path("a")), Code::NotFound, "not published"),
        (unpublish("volume", path("a")), Code::Ok, ""),
        (publish("a", |_| ()), Code::Ok, ""),
        (publish("a", |call| call.readonly = true), Code::AlreadyExists, "ReadWrite"),
        (publish("a", |call| call.volume_id = "other".into()), Code::AlreadyExists, "another volume"),
        (publish("b", |call| set_mode(call, SINGLE_NODE_SINGLE_WRITER)), Code::FailedPrecondition, "only one pod"),
        (publish("b", |call| call.readonly = true), Code::Ok, ""),
        (publish("b", |_| ()), Code::AlreadyExists, "ReadOnly"),
        (publish("c", |call| (call.volume_id = "second".into(), set_path(call, "/second")).1), Code::Ok, ""),
        (publish("d", |call| set_path(call, "/third")), Code::ResourceExhausted, "maxPerNode"),
        (stats("", path("a")), Code::InvalidArgument, "volume id"),
        (stats("volume", String::new()), Code::InvalidArgument, "not absolute"),
        (stats("other", path("a")), Code::NotFound, "not published"),
        (stats("volume", path("b")), Code::Ok, ""),
    ])
    .await;

    let info: NodeGetInfoResponse = send(service, &plain("Node/NodeGetInfo")).await.unwrap();
    assert_eq!((info.node_id.as_str(), info.max_volumes_per_node), ("node", 2));
    let offered: NodeGetCapabilitiesResponse = send(service, &plain("Node/NodeGetCapabilities")).await.unwrap();
    assert_eq!(offered.capabilities.iter().map(|each| each.rpc.as_ref().unwrap().kind).collect::<Vec<_>>(), [2, 5]);
    fs::write(target(root, "a").join("file"), [1; 1 << 18]).unwrap();
    let refusal = fs::remove_file(target(root, "b").join("file")).unwrap_err();
    assert_eq!(refusal.kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    let found: NodeGetVolumeStatsResponse = send(service, &stats("volume", path("a"))).await.unwrap();
    let usage: Vec<_> = found.usage.iter().map(|each| (each.unit, each.total, each.used, each.available)).collect();
    assert_eq!(usage, [(1, 1 << 20, 1 << 18, 3 << 18), (2, 50, 2, 48)]);

    check(vec![
        (unpublish("", path("a")), Code::InvalidArgument, "volume id"),
        (unpublish("volume", String::new()), Code::InvalidArgument, "not absolute"),
        (unpublish("volume", path("a")), Code::Ok, ""),
        (stats("volume", path("a")), Code::NotFound, "not published"),
        (stats("volume", path("b")), Code::Ok, ""),
        (unpublish("volume", path("b")), Code::Ok, ""),
        (publish("d", |call| set_mode(call, SINGLE_NODE_SINGLE_WRITER)), Code::Ok, ""),
        (unpublish("volume", path("d")), Code::Ok, ""),
        (unpublish("second", path("c")), Code::Ok, ""),
    ])
    .await;
    assert!(MountInfoText::read().unwrap().points_below(root).is_empty());
    assert!(["a", "b", "c", "d", "unshared"].iter().all(|pod| !target(root, pod).exists()));
}
