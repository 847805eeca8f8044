//! [`KubernetesApi`]: JSON requests to the API server, with the service account of this pod.

#[cfg(test)]
pub mod mock;
mod trust;

use crate::error::{FileContext, Result};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde_json::{Value, json};
use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::{Code, Status};

const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const DEADLINE: Duration = Duration::from_secs(20);
const EVENT_CHARACTERS_MAX: usize = 1000;
const PAGE_OBJECTS: usize = 200;

#[derive(Clone)]
pub struct KubernetesApi {
    http: reqwest::Client,
    origin: String,
    /// The namespace of this pod.
    namespace: String,
    token_file: PathBuf,
}

/// Some objects of a collection, at one version of it.
pub struct ObjectList {
    pub items: Vec<Value>,
    pub version: String,
}

impl KubernetesApi {
    pub fn in_cluster() -> Result<Self> {
        let variable = |name| {
            let missing = |_| Status::failed_precondition(format!("{name} is not set: this command runs in a pod"));
            std::env::var(name).map_err(missing)
        };
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let account = Path::new(SERVICE_ACCOUNT);
        let http = http_client(&read_text(&account.join("ca.crt"))?)?;
        let (origin, namespace) = (format!("https://{host}:{port}"), read_text(&account.join("namespace"))?);
        Ok(KubernetesApi { http, origin, namespace, token_file: account.join("token") })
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

    /// Reads a collection in pages, and keeps the wanted objects. The path may have a query.
    pub async fn list(&self, path: &str, is_wanted: impl Fn(&Value) -> bool) -> Result<ObjectList> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let (mut items, mut next) = (Vec::new(), String::new());
        loop {
            let page = self.get(&format!("{path}{separator}limit={PAGE_OBJECTS}&continue={next}")).await?;
            items.extend(elements(&page["items"]).iter().filter(|object| is_wanted(object)).cloned());
            text(&page["metadata"]["continue"]).clone_into(&mut next);
            if next.is_empty() {
                return Ok(ObjectList { items, version: text(&page["metadata"]["resourceVersion"]).to_owned() });
            }
        }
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

    /// Returns when a wanted object has changed since `version`, or at the latest after `wait_max`.
    pub async fn wait_for_change(
        &self,
        collection: &str,
        version: &str,
        is_wanted: impl Fn(&Value) -> bool,
        wait_max: Duration,
    ) -> Result<()> {
        let seconds = wait_max.as_secs().max(1);
        let path = format!("{collection}?watch=true&resourceVersion={version}&timeoutSeconds={seconds}");
        let mut response = send(self.request(Method::GET, &path)?.timeout(wait_max + DEADLINE)).await?;
        let mut unread = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(no_answer)? {
            unread.extend_from_slice(&chunk);
            while let Some(end) = unread.iter().position(|byte| *byte == b'\n') {
                let event: Value = serde_json::from_slice(unread.drain(..=end).as_slice()).unwrap_or_default();
                if event.is_null() || event["type"] == "ERROR" || is_wanted(&event["object"]) {
                    return Ok(());
                }
            }
        }
        Ok(())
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
        let token = read_text(&self.token_file)?;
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

fn http_client(authorities: &str) -> Result<reqwest::Client> {
    let tls = trust::client_config(authorities)?;
    reqwest::Client::builder().tls_backend_preconfigured(tls).no_proxy().build().map_err(no_answer)
}

fn read_text(path: &Path) -> Result<String> {
    Ok(std::fs::read_to_string(path).on("read", path)?.trim().to_owned())
}

async fn send(request: RequestBuilder) -> Result<Response> {
    let response = request.send().await.map_err(no_answer)?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let code = if status == StatusCode::NOT_FOUND { Code::NotFound } else { Code::Unavailable };
    let answer = body(response).await.unwrap_or_default();
    Err(Status::new(code, format!("the API server responded with {status}: {}", text(&answer["message"]))))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_list_has_the_wanted_objects_of_all_pages() {
        let api = mock::serve(|_, path, _| {
            let (items, next) = match path.strip_prefix("/claims?a=b&limit=200&continue=")? {
                "" => ([1, 2], "second"),
                _ => ([3, 4], ""),
            };
            Some(vec![json!({"items": items, "metadata": {"continue": next, "resourceVersion": "7"}})])
        });
        let list = api.list("/claims?a=b", |object| *object != 2).await.unwrap();
        assert_eq!((json!(list.items), list.version.as_str()), (json!([1, 3, 4]), "7"));
    }

    #[tokio::test]
    async fn a_watch_continues_until_a_wanted_object_changes() {
        let api = mock::serve(|_, _, _| Some([1, 2, 3].map(|object| json!({"object": object})).into()));
        let last = std::cell::Cell::new(0);
        let is_wanted = |object: &Value| last.replace(object.as_u64().unwrap()) == 1;
        api.wait_for_change("/claims", "7", is_wanted, DEADLINE).await.unwrap();
        assert_eq!(last.get(), 2);
    }
}
