//! The layout of a local cluster: its nodes and their addresses. It is decided once and saved in the data directory,
//! because the nodes' own directories hold each other's addresses.

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use tokio::net::TcpListener;
use torchfs_core::layout::Profile;
use torchfs_core::{Error, ErrorKind, Result};
use torchfs_protocol::blocking::blocking;
use torchfs_protocol::lock_file::lock_directory;
use torchfs_protocol::private_dir;
use torchfs_protocol::private_dir::{foreign_entry, replace_file};

/// First line of the file. The number is the format version.
const MAGIC: &str = "torchfs local cluster 1";

const FILE: &str = "local-cluster";

const DEFAULT_METAS: usize = 3;
const DEFAULT_STORES: usize = 6;

/// Free ports are drawn from this range. It is below Linux's range for outgoing connections, so no other program gets
/// the port of a stopped node.
const FREE_PORTS: std::ops::Range<u16> = 10_000..32_000;

/// Maximum number of draws. Each fails only if another program uses the drawn port.
const FREE_PORT_DRAWS: usize = 1000;

/// Refuses a directory that holds anything else.
fn refuse_foreign(data: &Path) -> Result<()> {
    // The layout is written before the nodes' directories. An interrupted first start may leave those without it.
    let ours = ["meta-", "store-", FILE];
    match foreign_entry(data, |name| ours.iter().any(|start| name.as_bytes().starts_with(start.as_bytes())))? {
        None => Ok(()),
        Some(name) => {
            let message = format!("{} holds no cluster but {name}: use an empty or new directory", data.display());
            Err(Error::new(ErrorKind::InvalidInput, message))
        }
    }
}

/// The options set by the caller.
#[derive(Clone, Debug, Default)]
pub(crate) struct ClusterOptions {
    pub metas: Option<usize>,
    pub stores: Option<usize>,
    pub profile: Option<Profile>,
    /// The address of the machine on which all nodes listen.
    pub ip: Option<IpAddr>,
    pub port: Option<u16>,
}

/// The nodes in the order of their numbers, from 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ClusterLayout {
    pub profile: Profile,
    pub metas: Vec<SocketAddr>,
    pub stores: Vec<SocketAddr>,
}

/// A layout with the listening sockets of all its nodes.
#[derive(Debug)]
pub(crate) struct BoundLayout {
    pub layout: ClusterLayout,
    pub metas: Vec<TcpListener>,
    pub stores: Vec<TcpListener>,
}

impl ClusterLayout {
    /// Loads the layout or creates one, listens on all its addresses, and saves it.
    pub(crate) async fn make(data: &Path, options: &ClusterOptions) -> Result<BoundLayout> {
        let mut bound = match ClusterLayout::read(data)? {
            Some(layout) => layout.checked(data, options)?.moved(data, options).await?.bind().await?,
            None => {
                refuse_foreign(data)?;
                ClusterLayout::bind_new(options).await?
            }
        };
        while bound.layout.stores.len() < options.stores.unwrap_or(0) {
            let last = bound.layout.stores.last().or(bound.layout.metas.last()).map_or(0, SocketAddr::port);
            bound.add_store(options.port.and(last.checked_add(1))).await?;
        }
        bound.layout.write(data)?;
        Ok(bound)
    }

    fn checked(self, data: &Path, options: &ClusterOptions) -> Result<ClusterLayout> {
        let refuse = |what: String| {
            let message = format!("{} holds a cluster with {what}", data.display());
            Err(Error::new(ErrorKind::InvalidInput, message))
        };
        let (metas, stores) = (self.metas.len(), self.stores.len());
        match options {
            ClusterOptions { metas: Some(asked), .. } if *asked != metas => {
                refuse(format!("{metas} metadata nodes, not {asked}"))
            }
            ClusterOptions { stores: Some(asked), .. } if *asked < stores => {
                refuse(format!("{stores} storage nodes, not {asked}: they hold parts of its files"))
            }
            ClusterOptions { profile: Some(asked), .. } if *asked != self.profile => {
                refuse(format!("erasure code {}, not {asked}: `torchfs policy set` changes it", self.profile))
            }
            _ => Ok(self),
        }
    }

    /// Applies a new address or first port. The nodes then get consecutive ports. They accept that, because all of them
    /// start together. Refused while the cluster runs.
    async fn moved(mut self, data: &Path, options: &ClusterOptions) -> Result<ClusterLayout> {
        let old = self.metas[0];
        let new = SocketAddr::new(options.ip.unwrap_or(old.ip()), options.port.unwrap_or(old.port()));
        if new != old {
            check_ports(new.port(), self.metas.len() + self.stores.len())?;
            let node = data.join("meta-1");
            if node.exists() {
                drop(blocking(move || lock_directory(&node)).await?);
            }
            let addrs = self.metas.iter_mut().chain(&mut self.stores);
            addrs.zip(new.port()..=u16::MAX).for_each(|(addr, port)| *addr = SocketAddr::new(new.ip(), port));
        }
        Ok(self)
    }

    async fn bind(self) -> Result<BoundLayout> {
        let mut bound = BoundLayout { layout: self.clone(), metas: Vec::new(), stores: Vec::new() };
        for (number, addr) in (1..).zip(&self.metas) {
            bound.metas.push(listen(&format!("meta-{number}"), *addr).await?);
        }
        for (number, addr) in (1..).zip(&self.stores) {
            bound.stores.push(listen(&format!("store-{number}"), *addr).await?);
        }
        Ok(bound)
    }

    async fn bind_new(options: &ClusterOptions) -> Result<BoundLayout> {
        let profile = options.profile.unwrap_or(Profile::DEFAULT).checked()?;
        let (metas, stores) = (options.metas.unwrap_or(DEFAULT_METAS), options.stores.unwrap_or(DEFAULT_STORES));
        if metas == 0 {
            return Err(Error::new(ErrorKind::InvalidInput, "a cluster needs at least one metadata node"));
        }
        if let Some(port) = options.port {
            check_ports(port, metas + stores)?;
        }
        let layout = ClusterLayout { profile, metas: Vec::new(), stores: Vec::new() };
        let mut bound = BoundLayout { layout, metas: Vec::new(), stores: Vec::new() };
        let ip = options.ip.unwrap_or(Ipv4Addr::LOCALHOST.into());
        let mut port = options.port;
        for number in 1..=metas {
            let (addr, listener) = listen_new(&format!("meta-{number}"), ip, port).await?;
            bound.layout.metas.push(addr);
            bound.metas.push(listener);
            port = port.and(addr.port().checked_add(1));
        }
        for _ in 0..stores {
            bound.add_store(port).await?;
            port = port.and_then(|port| port.checked_add(1));
        }
        Ok(bound)
    }

    /// Returns whether the directory has a layout.
    pub(crate) fn is_in(data: &Path) -> bool {
        data.join(FILE).exists()
    }

    fn read(data: &Path) -> Result<Option<ClusterLayout>> {
        let path = data.join(FILE);
        let Some(text) = private_dir::read_text(&path)? else { return Ok(None) };
        let damaged =
            || Error::new(ErrorKind::Protocol, format!("{} is damaged or of another version", path.display()));
        ClusterLayout::parse(&text).map(Some).ok_or_else(damaged)
    }

    fn parse(text: &str) -> Option<ClusterLayout> {
        let mut lines = text.lines();
        if lines.next()? != MAGIC {
            return None;
        }
        let mut layout = ClusterLayout { profile: Profile::DEFAULT, metas: Vec::new(), stores: Vec::new() };
        for line in lines {
            match line.split_once(' ')? {
                ("profile", value) => layout.profile = value.parse().ok()?,
                ("meta", value) => layout.metas.push(value.parse().ok()?),
                ("store", value) => layout.stores.push(value.parse().ok()?),
                _ => return None,
            }
        }
        (!layout.metas.is_empty()).then_some(layout)
    }

    fn text(&self) -> String {
        let mut text = format!("{MAGIC}\nprofile {}\n", self.profile);
        self.metas.iter().for_each(|addr| text.push_str(&format!("meta {addr}\n")));
        self.stores.iter().for_each(|addr| text.push_str(&format!("store {addr}\n")));
        text
    }

    fn write(&self, data: &Path) -> Result<()> {
        let path = data.join(FILE);
        replace_file(&path, &path.with_extension("new"), self.text().as_bytes())
    }
}

impl BoundLayout {
    async fn add_store(&mut self, port: Option<u16>) -> Result<()> {
        let name = format!("store-{}", self.layout.stores.len() + 1);
        let (addr, listener) = listen_new(&name, self.layout.metas[0].ip(), port).await?;
        self.layout.stores.push(addr);
        self.stores.push(listener);
        Ok(())
    }
}

fn check_ports(first: u16, nodes: usize) -> Result<()> {
    if usize::from(u16::MAX - first) + 1 < nodes {
        let message = format!("{nodes} nodes need the ports from {first} up and the last port is {}", u16::MAX);
        return Err(Error::new(ErrorKind::InvalidInput, message));
    }
    Ok(())
}

/// Listens on a node's address. The error names node and address.
pub(crate) async fn listen(node: &str, addr: SocketAddr) -> Result<TcpListener> {
    TcpListener::bind(addr).await.map_err(|error| {
        let message = format!("{node} cannot listen on {addr}");
        match error.kind() {
            std::io::ErrorKind::AddrInUse => Error::io(message, error).with_kind(ErrorKind::Exists),
            std::io::ErrorKind::AddrNotAvailable => {
                let message = format!("{message}: this machine has no address {} (`ip addr` lists them)", addr.ip());
                Error::caused(ErrorKind::InvalidInput, message, error)
            }
            _ => Error::io(message, error),
        }
    })
}

async fn listen_new(node: &str, ip: IpAddr, port: Option<u16>) -> Result<(SocketAddr, TcpListener)> {
    let local = |port| SocketAddr::from((ip, port));
    if let Some(port) = port {
        return Ok((local(port), listen(node, local(port)).await?));
    }
    for draw in 0..FREE_PORT_DRAWS {
        let span = u64::from(FREE_PORTS.end - FREE_PORTS.start);
        let addr = local(FREE_PORTS.start + (RandomState::new().hash_one(draw) % span) as u16);
        match listen(node, addr).await {
            Err(error) if error.kind() == ErrorKind::Exists => {}
            outcome => return Ok((addr, outcome?)),
        }
    }
    Err(Error::new(ErrorKind::Exists, format!("no free port for {node}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(metas: usize, stores: usize) -> ClusterOptions {
        ClusterOptions { metas: Some(metas), stores: Some(stores), ..ClusterOptions::default() }
    }

    #[tokio::test]
    async fn a_data_directory_keeps_its_nodes_and_ports() {
        let data = tempfile::tempdir().expect("temp directory");
        let first = ClusterLayout::make(data.path(), &options(3, 2)).await.expect("layout").layout;
        assert_eq!((first.metas.len(), first.stores.len()), (3, 2));
        let again = ClusterLayout::make(data.path(), &ClusterOptions::default()).await.expect("layout").layout;
        assert_eq!(again, first);
        let more = ClusterLayout::make(data.path(), &options(3, 4)).await.expect("layout").layout;
        assert_eq!((&more.metas, &more.stores[..2]), (&first.metas, &first.stores[..]));
        assert_eq!(more.stores.len(), 4);
    }

    #[tokio::test]
    async fn a_directory_of_another_cluster_is_refused_by_name() {
        let data = tempfile::tempdir().expect("temp directory");
        ClusterLayout::make(data.path(), &options(1, 2)).await.expect("layout");
        let profile =
            ClusterOptions { profile: Some(Profile::new(1, 1).expect("profile")), ..ClusterOptions::default() };
        for wrong in [options(3, 2), options(1, 1), profile] {
            let error = ClusterLayout::make(data.path(), &wrong).await.expect_err("refused");
            assert_eq!(error.kind(), ErrorKind::InvalidInput);
            assert!(error.to_string().starts_with(&data.path().display().to_string()), "{error}");
        }
        std::fs::write(data.path().join(FILE), "something else\n").expect("writes");
        assert_eq!(
            ClusterLayout::make(data.path(), &ClusterOptions::default()).await.expect_err("refused").kind(),
            ErrorKind::Protocol
        );
    }

    #[tokio::test]
    async fn a_foreign_directory_is_refused() {
        let data = tempfile::tempdir().expect("temp directory");
        std::fs::write(data.path().join("thesis.txt"), "x").expect("writes");
        let error = ClusterLayout::make(data.path(), &options(1, 2)).await.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("thesis.txt"), "{error}");
        assert_eq!(std::fs::read_dir(data.path()).expect("lists").count(), 1, "nothing was put into it");
    }

    #[tokio::test]
    async fn a_port_in_use_names_the_port_and_the_node() {
        let taken = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.expect("binds");
        let port = taken.local_addr().expect("addr").port();
        let data = tempfile::tempdir().expect("temp directory");
        let options = ClusterOptions { port: Some(port), ..ClusterOptions::default() };
        let error = ClusterLayout::make(data.path(), &options).await.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::Exists);
        assert!(error.to_string().contains(&format!("meta-1 cannot listen on 127.0.0.1:{port}")), "{error}");
        assert!(!data.path().join(FILE).exists());
    }

    #[tokio::test]
    async fn an_address_of_another_machine_is_named() {
        let data = tempfile::tempdir().expect("temp directory");
        // Reserved for documentation.
        let options = ClusterOptions { ip: Some([192, 0, 2, 1].into()), port: Some(7100), ..options(1, 2) };
        let error = ClusterLayout::make(data.path(), &options).await.expect_err("refused");
        assert!(error.to_string().contains("this machine has no address 192.0.2.1"), "{error}");
    }

    #[tokio::test]
    async fn ports_past_the_last_are_refused() {
        let data = tempfile::tempdir().expect("temp directory");
        let options = ClusterOptions { port: Some(u16::MAX - 1), ..options(1, 2) };
        let error = ClusterLayout::make(data.path(), &options).await.expect_err("refused");
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains("65534"), "{error}");
    }

    #[test]
    fn the_file_reads_as_it_was_written() {
        let text = "torchfs local cluster 1\nprofile 6+3\nmeta 127.0.0.1:7100\nstore 127.0.0.1:7101\n";
        let layout = ClusterLayout::parse(text).expect("parses");
        assert_eq!((layout.text().as_str(), layout.stores[0].port()), (text, 7101));
        for bad in ["", "torchfs local cluster 2\n", "torchfs local cluster 1\n", "torchfs local cluster 1\nmeta x\n"] {
            assert_eq!(ClusterLayout::parse(bad), None, "{bad}");
        }
    }
}
