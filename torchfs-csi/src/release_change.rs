//! The commands of the hooks around a rollback, and around an upgrade that was rendered without a view of the cluster.

use crate::api::{KubernetesApi, text};
use crate::error::Result;
use crate::quantity::parse_bytes;
use serde_json::Value;
use std::io::Write;
use tonic::Status;

#[derive(clap::Args)]
pub struct CheckFixedArgs {
    /// The list that the chart's template torchfs.fixedValues makes, as JSON
    #[arg(long, env = "FIXED_VALUES")]
    values: String,
}

/// A value of the chart that cannot change while its object exists.
#[derive(serde::Deserialize)]
struct FixedValue {
    name: String,
    /// The path of the object in the API, and that of the field in the object.
    object: String,
    field: String,
    wanted: Value,
    remedy: String,
}

pub async fn check_fixed(args: CheckFixedArgs) -> Result<()> {
    let api = KubernetesApi::in_cluster()?;
    let values: Vec<FixedValue> = serde_json::from_str(&args.values)
        .map_err(|error| Status::invalid_argument(format!("--values is no list of fixed values: {error}")))?;
    for FixedValue { name, object, field, wanted, remedy } in values {
        let Some(object) = api.find(&object).await? else { continue };
        let present = object.pointer(&field).unwrap_or(&Value::Null);
        // The API server writes 1024Gi as 1Ti.
        let is_same_size = parse_bytes(text(present)).is_ok_and(|bytes| parse_bytes(text(&wanted)) == Ok(bytes));
        if *present != wanted && !is_same_size {
            let message = format!("nothing was changed, because {name} cannot go from {present} to {wanted}: {remedy}");
            return Err(Status::failed_precondition(message));
        }
    }
    Ok(())
}

#[derive(clap::Args)]
pub struct SurplusPodsArgs {
    /// A StatefulSet in the namespace of this pod
    statefulset: String,
    /// The number of its pods that stay
    replicas: u32,
}

/// The claim of a pod tells of it also after the pod has gone.
pub async fn print_surplus_pods(args: SurplusPodsArgs) -> Result<()> {
    let api = KubernetesApi::in_cluster()?;
    let prefix = format!("data-{}-", args.statefulset);
    let claims = api.list(&api.own("persistentvolumeclaims"), |_| true).await?.items;
    let ordinal = |claim: &Value| text(&claim["metadata"]["name"]).strip_prefix(&prefix)?.parse::<u32>().ok();
    for ordinal in claims.iter().filter_map(ordinal).filter(|ordinal| *ordinal >= args.replicas) {
        writeln!(std::io::stdout(), "{}-{ordinal}", args.statefulset)?;
    }
    Ok(())
}
