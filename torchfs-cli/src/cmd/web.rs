//! `torchfs web`: serves a read-only status page with the credentials of its user (docs/operations/status-page.md).
//!
//! Without the key, a request gets no data, and causes no request to the cluster.

#[macro_use]
mod html;
mod cluster;
mod plot;
mod query;
mod space;

use super::cache_owner::CacheOwner;
use super::clusters::{given_metas, metas};
use super::listen::listen;
use super::paths::MountPath;
use super::{blocking, connect, http, stats};
use crate::args::{GlobalArgs, WebArgs};
use crate::exit::{CommandError, CommandResult, Exit};
use crate::output::time_text;
use crate::signal::StopSignals;
use html::{Html, name_text, section};
use hyper::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use hyper::{Response, StatusCode, Uri};
use query::{PageKey, PageQuery};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tokio::time::timeout;
use torchfs_core::config::mount_table::require_cluster;
use torchfs_core::config::{mount_of, url_path};
use torchfs_core::{IoContext, admin};
use torchfs_protocol::meta::Timestamp;

/// Time after which a browser loads the page again.
const REFRESH_SECONDS: u64 = 10;

/// Deadline for connecting to the cluster.
const CONNECT_DEADLINE: Duration = Duration::from_secs(8);

/// Deadline for each part of the page. The verdict takes some seconds if a node has just ended or stripes may be lost.
const PART_DEADLINE: Duration = Duration::from_secs(25);

const STYLE: &str = include_str!("web/style.css");

/// The cache whose epochs the page plots.
enum PlottedCache {
    Mount {
        mountpoint: PathBuf,
        is_read_only: bool,
    },
    /// It is looked up for each page, because agents start and end with their programs.
    Agent,
}

/// What the server needs for all requests.
struct StatusPage {
    global: GlobalArgs,
    key: PageKey,
    cache: Option<PlottedCache>,
}

pub async fn run(global: &GlobalArgs, args: WebArgs, stop: &mut StopSignals) -> CommandResult {
    stop.before(Box::pin(serve(global.clone(), args))).await.unwrap_or(Ok(()))
}

async fn serve(mut global: GlobalArgs, args: WebArgs) -> CommandResult {
    let key = match &args.key_file {
        Some(path) => PageKey::read(path)?,
        None => PageKey::random(),
    };
    let cache = match args.cache {
        None => None,
        Some(url) if url_path(url.as_os_str()).is_some() => Some(PlottedCache::Agent),
        Some(path) => Some(find_mount(&mut global, path).await?),
    };
    // Without a cluster there is nothing to wait for.
    metas(&global)?;
    let listener = listen("--listen", &args.listen).await?;
    let addr = listener.local_addr().io(|| format!("listen on {}", args.listen))?;
    match &args.key_file {
        Some(path) => remark!(global, "the page is at http://{addr}/?key=KEY, with the key in {}", path.display()),
        None => print_result!("http://{addr}/{}", key.link(b"/", None))?,
    }
    let page = StatusPage { global, key, cache };
    let page = &page;
    match http::serve(listener, move |uri: Uri| Box::pin(page.answer(uri))).await {}
}

/// Finds the mount of a path, and makes its cluster that of the page.
async fn find_mount(global: &mut GlobalArgs, path: PathBuf) -> CommandResult<PlottedCache> {
    let mountpoint = MountPath::find(&path).await?.mountpoint;
    require_cluster(&mountpoint)?;
    let addrs = mount_of(&mountpoint)?.map(|mount| mount.metadata_addrs).unwrap_or_default();
    if given_metas(global).is_empty() {
        global.meta = addrs;
    }
    // Only mounts that began as read-only have this link.
    let link = mountpoint.join(".torchfs");
    let is_read_only = within(PART_DEADLINE, "the mount", blocking(move || Ok(link.is_symlink()))).await?;
    Ok(PlottedCache::Mount { mountpoint, is_read_only })
}

impl StatusPage {
    async fn answer(&self, uri: Uri) -> Response<String> {
        if matches!(uri.path(), "/live" | "/ready") {
            return http::text(StatusCode::OK, "OK");
        }
        let query = uri.query().unwrap_or_default();
        if !self.key.is_in(query) {
            let message = "this page needs its key: open the address that `torchfs web` has printed, with ?key=KEY\n";
            return http::text(StatusCode::FORBIDDEN, message);
        }
        if uri.path() != "/" {
            return http::text(StatusCode::NOT_FOUND, "the page is at /\n");
        }
        let query = match PageQuery::parse(query) {
            Ok(query) => query,
            Err(message) => return http::text(StatusCode::BAD_REQUEST, message + "\n"),
        };
        let ((verdict, details), epochs) = tokio::join!(Box::pin(self.cluster(&query)), Box::pin(self.epochs()));
        document(&html!("{}{}{}", verdict, epochs, details))
    }

    /// The verdict, and all other parts about the cluster. A new connection notices new and revoked credentials.
    async fn cluster(&self, query: &PageQuery) -> (Html, Html) {
        let client = match within(CONNECT_DEADLINE, "the cluster", Box::pin(connect(&self.global))).await {
            Ok(client) => client,
            Err(failure) => return (cluster::no_verdict(&failure), Html::default()),
        };
        let (health, directory, quotas) = tokio::join!(
            within(PART_DEADLINE, "the cluster", Box::pin(admin::health(&client))),
            within(PART_DEADLINE, "the cluster", Box::pin(space::directory(&client, query, &self.key))),
            within(PART_DEADLINE, "the cluster", Box::pin(client.quotas())),
        );
        let directory = directory.unwrap_or_else(|failure| html::failure(&failure));
        let quotas = quotas.map_or_else(|failure| html::failure(&failure), |quotas| space::quotas(&quotas, &self.key));
        let space = html!(
            "{}{}",
            section("Space by directory", &html!("{}{}", space::path_links(&query.path, &self.key), directory)),
            section("Quotas", &quotas),
        );
        match health {
            Ok(report) => (cluster::verdict(&report), html!("{}{}", space, cluster::details(&report.findings))),
            Err(failure) => (cluster::no_verdict(&failure), space),
        }
    }

    async fn epochs(&self) -> Html {
        let Some(cache) = &self.cache else { return Html::default() };
        let title = match cache {
            PlottedCache::Mount { mountpoint, .. } => name_text(mountpoint.as_os_str().as_bytes()),
            PlottedCache::Agent => "the agent".to_owned(),
        };
        let plots = within(PART_DEADLINE, &title, Box::pin(self.plots(cache))).await;
        section(&format!("Epochs of {title}"), &plots.unwrap_or_else(|failure| html::failure(&failure)))
    }

    async fn plots(&self, cache: &PlottedCache) -> CommandResult<Html> {
        let owner = match cache {
            PlottedCache::Mount { mountpoint, .. } => CacheOwner::Mount(mountpoint.clone()),
            PlottedCache::Agent => CacheOwner::running_agent(&self.global).await?,
        };
        let rows = stats::read(&owner).await?.epochs;
        Ok(match cache {
            PlottedCache::Mount { is_read_only: true, .. } => {
                let plots = plot::epochs(&stats::epochs::without_leftovers(rows));
                html!("{}{}", plots, html::remark(stats::READ_ONLY_NOTE))
            }
            _ => plot::epochs(&rows),
        })
    }
}

/// Waits for the answer of `peer` until a deadline.
async fn within<T, E: Into<CommandError>>(
    deadline: Duration,
    peer: &str,
    asking: impl Future<Output = Result<T, E>>,
) -> CommandResult<T> {
    match timeout(deadline, asking).await {
        Ok(answer) => answer.map_err(Into::into),
        Err(_) => {
            let message = format!("{peer} has not responded within {} s", deadline.as_secs());
            Err(CommandError::new(Exit::Unavailable, message))
        }
    }
}

/// The whole page. Its policy lets a browser run no script, load nothing, and apply only the page's own style.
fn document(content: &Html) -> Response<String> {
    let nonce = format!("{:032x}", rand::random::<u128>());
    let page = html!(
        "<!DOCTYPE html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta http-equiv=\"refresh\" content=\"{}\"><title>TorchFS</title><style nonce=\"{}\">{}</style></head>\n\
         <body><header><h1>TorchFS</h1><p>{} · refreshes every {} s</p></header>\n<main>{}</main></body></html>\n",
        REFRESH_SECONDS,
        nonce,
        Html::constant(STYLE),
        time_text(Timestamp { nanos: 0, ..Timestamp::from(SystemTime::now()) }),
        REFRESH_SECONDS,
        *content,
    );
    let policy = format!(
        "default-src 'none'; style-src 'nonce-{nonce}'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let mut response = Response::new(page.into_markup());
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_str(&policy).expect("the policy is ASCII"));
    response
}
