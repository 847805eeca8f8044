//! Chooses a cluster: the given one, else that of `TORCHFS_META`, else the default of this user.

use crate::error::{Error, ErrorKind, Result};
use crate::messages::hinted;
use torchfs_protocol::security::Keyring;

/// The metadata nodes to use: the [named ones](named_addrs), else those of the default cluster that `torchfs up` or
/// `torchfs connect` has saved.
///
/// # Errors
/// `InvalidInput` if there is no such cluster; errors of reading the user's [`Keyring`].
pub fn metadata_addrs(given: &[String]) -> Result<Vec<String>> {
    let named = named_addrs(given);
    if !named.is_empty() {
        return Ok(named);
    }
    let default = Keyring::of_user()?.contexts()?.into_iter().next();
    let hint = "`torchfs up --data DIR` starts one here, and `torchfs connect TOKEN` gives access to another; for a \
                cluster without TLS, use `torchfs connect HOST:PORT,...`";
    let missing = || hinted(Error::new(ErrorKind::InvalidInput, "no cluster is given"), hint);
    default.map(|default| default.metadata_addrs).ok_or_else(missing)
}

/// The addresses in `given`, else those in the environment variable `TORCHFS_META`. Commas separate addresses in both.
pub fn named_addrs(given: &[String]) -> Vec<String> {
    let mut named = given.join(",");
    if named.is_empty() {
        named = std::env::var("TORCHFS_META").unwrap_or_default();
    }
    named.split(',').map(|addr| addr.trim().to_owned()).filter(|addr| !addr.is_empty()).collect()
}
