//! [`KubernetesApi`]: JSON requests to the API server, with the service account of this pod.

mod trust;

use crate::error::{FileContext, Result};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use std::error::Error;
use std::path::Path;
use std::time::Duration;
use tonic::{Code, Status};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const DEADLINE: Duration = Duration::from_secs(20);
const EVENT_CHARACTERS_MAX: usize = 1000;

pub struct KubernetesApi {
    http: reqwest::Client,
    origin: String,
    /// The namespace of this pod.
    namespace: String,
}

impl KubernetesApi {
    pub fn in_cluster() -> Result<Self> {
        let variable = |name| {
            let missing = |_| Status::failed_precondition(format!("{name} is not set: this command runs in a pod"));
            std::env::var(name).map_err(missing)
        };
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let tls = trust::client_config(&account_file("ca.crt")?)?;
        let http = reqwest::Client::builder().tls_backend_preconfigured(tls).no_proxy().build().map_err(no_answer)?;
        Ok(KubernetesApi { http, origin: format!("https://{host}:{port}"), namespace: account_file("namespace")? })
    }

    pub fn namespace(&self) -> &str {
        &self.namespace
    }

    /// The path of a collection or object in the namespace of this pod, such as `pods/NAME`.
    pub fn own(&self, resource: &str) -> String {
        format!("/api/v1/namespaces/{}/{resource}", self.namespace)
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        body(send(self.request(Method::GET, path)?).await?).await
    }

    /// Returns `None` for an object that does not exist.
    pub async fn find(&self, path: &str) -> Result<Option<Value>> {
        unless_missing(self.get(path).await)
    }

    pub async fn create(&self, collection: &str, object: &Value) -> Result<Value> {
        let request = self.request(Method::POST, collection)?.header(CONTENT_TYPE, "application/json");
        body(send(request.body(object.to_string())).await?).await
    }

    /// Merges maps, and lists like that of the finalizers.
    pub async fn patch(&self, path: &str, changes: &Value) -> Result<()> {
        let request = self.request(Method::PATCH, path)?.header(CONTENT_TYPE, "application/strategic-merge-patch+json");
        send(request.body(changes.to_string())).await.map(drop)
    }

    /// Returns whether the object existed. A pod exists until its containers have ended.
    pub async fn delete(&self, path: &str) -> Result<bool> {
        Ok(unless_missing(send(self.request(Method::DELETE, path)?).await)?.is_some())
    }

    /// Returns when a collection differs from `list`, or after `patience`.
    pub async fn wait_for_change(&self, collection: &str, list: &Value, patience: Duration) -> Result<()> {
        let (version, seconds) = (text(&list["metadata"]["resourceVersion"]), patience.as_secs().max(1));
        let path = format!("{collection}?watch=true&resourceVersion={version}&timeoutSeconds={seconds}");
        let mut response = send(self.request(Method::GET, &path)?.timeout(patience + DEADLINE)).await?;
        response.chunk().await.map(drop).map_err(no_answer)
    }

    /// Logs a warning, and shows it in `kubectl describe` of an object.
    pub async fn warn(&self, kind: &str, metadata: &Value, reason: &str, message: &str) {
        let name = text(&metadata["name"]);
        tracing::warn!("{kind} {name}: {message}");
        let now = chrono::DateTime::<chrono::Utc>::from(std::time::SystemTime::now());
        let now = now.to_rfc3339_opts(chrono::SecondsFormat::Secs, true);
        let event = json!({
            "metadata": {"generateName": "torchfs-"},
            "involvedObject": {
                "apiVersion": "v1", "kind": kind, "name": name, "namespace": metadata["namespace"], "uid": metadata["uid"],
            },
            "type": "Warning",
            "reason": reason,
            "message": message.chars().take(EVENT_CHARACTERS_MAX).collect::<String>(),
            "source": {"component": crate::settings::DRIVER_NAME},
            "firstTimestamp": now,
            "lastTimestamp": now,
            "count": 1,
        });
        let namespace = metadata["namespace"].as_str().unwrap_or("default");
        if let Err(error) = self.create(&format!("/api/v1/namespaces/{namespace}/events"), &event).await {
            tracing::warn!("cannot create an event: {}", error.message());
        }
    }

    fn request(&self, method: Method, path: &str) -> Result<RequestBuilder> {
        // The kubelet replaces the token before it expires.
        let token = account_file("token")?;
        Ok(self.http.request(method, format!("{}{path}", self.origin)).bearer_auth(token).timeout(DEADLINE))
    }
}

/// The text of a field, which is empty if the field is absent.
pub fn text(field: &Value) -> &str {
    field.as_str().unwrap_or_default()
}

/// The elements of a field, which has none if it is absent.
pub fn elements(field: &Value) -> &[Value] {
    field.as_array().map_or(&[], Vec::as_slice)
}

fn account_file(name: &str) -> Result<String> {
    let path = Path::new(SERVICE_ACCOUNT).join(name);
    Ok(std::fs::read_to_string(&path).on("read", &path)?.trim().to_owned())
}

async fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().await.map_err(no_answer)?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let code = if status == StatusCode::NOT_FOUND { Code::NotFound } else { Code::Unavailable };
    let answer = body(response).await.unwrap_or_default();
    Err(Status::new(code, format!("the API server answers {status}: {}", text(&answer["message"]))))
}

async fn body(response: Response) -> Result<Value> {
    let bytes = response.bytes().await.map_err(no_answer)?;
    serde_json::from_slice(&bytes).map_err(|error| Status::internal(format!("the API server sent no JSON: {error}")))
}

fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.code() == Code::NotFound => Ok(None),
        other => other.map(Some),
    }
}

fn no_answer(error: reqwest::Error) -> Status {
    let causes = std::iter::successors(Some(&error as &dyn Error), |&error| error.source());
    let cause = causes.last().map(ToString::to_string).unwrap_or_default();
    Status::unavailable(format!("cannot reach the API server: {cause}"))
}
