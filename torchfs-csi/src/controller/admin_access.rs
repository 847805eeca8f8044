//! [`AdminAccess`]: keeps an administrator's credentials in the controller's directory.
//!
//! A token works once, and credentials last a year unless they are renewed. So the controller saves what it has made of
//! them in a Secret of its own. An `admin-secret` can always be used again, and needs none.

use crate::api::{KubernetesApi, text};
use crate::error::{FileContext, Result, StatusContext};
use crate::program::TorchfsProgram;
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::json;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const RENEWAL_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The hash of the Secret from which the saved credentials stem.
const SOURCE_ANNOTATION: &str = "csi.torchfs.io/source";

pub struct AdminAccess<'a> {
    api: &'a KubernetesApi,
    torchfs: &'a TorchfsProgram,
    admin_dir: PathBuf,
    saved_name: String,
    /// The hash of the Secret from which the present credentials stem.
    source: Option<String>,
    renewal_due: Instant,
}

impl<'a> AdminAccess<'a> {
    pub fn new(api: &'a KubernetesApi, torchfs: &'a TorchfsProgram, admin_dir: PathBuf, saved_name: String) -> Self {
        AdminAccess { api, torchfs, admin_dir, saved_name, source: None, renewal_due: Instant::now() }
    }

    /// Gets credentials at the first call, and when the Secret has changed. Renews them daily.
    pub async fn refresh(&mut self) -> Result<()> {
        self.try_refresh().await.context("the controller has no administrator's access to TorchFS")
    }

    async fn try_refresh(&mut self) -> Result<()> {
        let given = files(&self.admin_dir)?;
        let source = blake3::hash(json!(given).to_string().as_bytes()).to_string();
        let is_new = self.source.as_ref() != Some(&source);
        if !is_new && Instant::now() < self.renewal_due {
            return Ok(());
        }
        if given.contains_key("admin-secret") {
            let file = self.admin_dir.join("admin-secret");
            let connect = ["connect", "--meta", &self.torchfs.meta, "--admin-secret", &file.to_string_lossy()];
            self.torchfs.run(&connect).await?;
            self.source = Some(source);
        } else {
            if is_new {
                self.obtain(&given, &source).await?;
                (self.source, self.renewal_due) = (Some(source.clone()), Instant::now());
            }
            // Every command renews credentials that are due. Those of a used token are saved even if it fails.
            let renewed = self.torchfs.run(&["token", "ls"]).await;
            self.save(&source).await.and(renewed)?;
        }
        self.renewal_due = Instant::now() + RENEWAL_INTERVAL;
        Ok(())
    }

    async fn obtain(&self, given: &BTreeMap<String, String>, source: &str) -> Result<()> {
        let saved = self.api.find(&self.saved_path()).await?.unwrap_or_default();
        if saved["metadata"]["annotations"][SOURCE_ANNOTATION] == source {
            let decode = |content| BASE64_STANDARD.decode(text(content)).unwrap_or_default();
            let mut saved = saved["data"].as_object().into_iter().flatten();
            return saved.try_for_each(|(name, content)| self.install(name, &decode(content)));
        }
        if let Some(token) = given.get("token") {
            return self.torchfs.connect(token).await.context("cannot use the token");
        }
        let pems = only_credentials(given.clone());
        if pems.is_empty() {
            return Err(Status::invalid_argument("its Secret has no key admin-secret, token or CLUSTER.pem"));
        }
        pems.iter().try_for_each(|(name, content)| self.install(name, content.as_bytes()))
    }

    fn install(&self, name: &str, content: &[u8]) -> Result<()> {
        let directory = &self.torchfs.credentials;
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).on("create", directory)?;
        let path = directory.join(name);
        let file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        file.and_then(|mut file| file.write_all(content)).on("write", &path)
    }

    async fn save(&self, source: &str) -> Result<()> {
        let secret = json!({
            "metadata": {"name": self.saved_name, "annotations": {SOURCE_ANNOTATION: source}},
            "stringData": only_credentials(files(&self.torchfs.credentials)?),
        });
        match self.api.find(&self.saved_path()).await? {
            Some(_) => self.api.patch(&self.saved_path(), &secret).await,
            None => self.api.create(&self.api.own("secrets"), &secret).await.map(drop),
        }
    }

    fn saved_path(&self) -> String {
        self.api.own(&format!("secrets/{}", self.saved_name))
    }
}

fn only_credentials(mut files: BTreeMap<String, String>) -> BTreeMap<String, String> {
    files.retain(|name, _| name.ends_with(".pem"));
    files
}

/// The text of each file in a directory, by its name.
fn files(directory: &Path) -> Result<BTreeMap<String, String>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory).on("list", directory)? {
        let entry = entry.on("list", directory)?;
        let path = entry.path();
        if path.is_file() {
            let content = String::from_utf8_lossy(&fs::read(&path).on("read", &path)?).into_owned();
            files.insert(entry.file_name().to_string_lossy().into_owned(), content);
        }
    }
    Ok(files)
}
