//! [`OrderName`]: distinguishes the orders of several readers of one cache.

use crate::error::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::sync::Arc;

/// Most bytes of a name.
const BYTES_MAX: usize = 200;

/// The name of a sequence of epochs, such as those of one data loader of one rank. Each name has its own epoch numbers,
/// and is read at its own pace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct OrderName(Arc<str>);

impl OrderName {
    /// Checks a name.
    ///
    /// # Errors
    /// `InvalidInput` unless it has 1 to 200 bytes.
    pub fn new(name: &str) -> Result<OrderName> {
        if (1..=BYTES_MAX).contains(&name.len()) {
            return Ok(OrderName(name.into()));
        }
        let message = format!("the name of an order has 1 to {BYTES_MAX} bytes, not {}", name.len());
        Err(Error::new(ErrorKind::InvalidInput, message))
    }

    /// Its text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for OrderName {
    type Error = Error;

    fn try_from(name: String) -> Result<OrderName> {
        OrderName::new(&name)
    }
}

impl fmt::Display for OrderName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}
