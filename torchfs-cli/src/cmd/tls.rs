//! `torchfs tls`: shows or changes whether connections without TLS are accepted, and replaces the certificate authority.

use super::{cannot_connect, connect, metas};
use crate::args::{GlobalArgs, TlsArgs};
use crate::exit::{CommandError, CommandResult};
use torchfs_core::messages::split_hint;
use torchfs_core::{ErrorKind, admin};
use torchfs_protocol::security::Keyring;

pub async fn run(global: &GlobalArgs, args: TlsArgs) -> CommandResult {
    if args.rotate_authority || args.finish_rotation {
        return rotate(global, args.finish_rotation, args.force).await;
    }
    let client = connect(global).await?;
    if args.require {
        return Ok(admin::require_tls(&client).await?);
    }
    if args.allow_plain {
        return Ok(admin::allow_plain(&client).await?);
    }
    let status = admin::tls_status(&client).await?;
    if status.is_rotating {
        print_result!("the certificate authority is being replaced")?;
    }
    if !status.allows_plain {
        print_result!("TLS is required")?;
        return Ok(());
    }
    print_result!("connections without TLS are accepted")?;
    status.plain_peers.iter().try_for_each(|peer| print_result!("  {peer} connects without TLS"))?;
    Ok(())
}

async fn rotate(global: &GlobalArgs, is_end: bool, is_forced: bool) -> CommandResult {
    let (metas, keyring) = (metas(global)?, Keyring::of_user()?);
    let rotated = match is_end {
        true if is_forced => admin::force_rotation_end(&metas, &keyring).await.map(|clients| {
            clients.iter().for_each(|client| note!("may need a new token: {client}"));
        }),
        true => admin::finish_rotation(&metas, &keyring).await,
        false => admin::rotate_authority(&metas, &keyring).await,
    };
    rotated.map_err(|error| match error.kind() {
        // The message keeps its lines.
        ErrorKind::Conflict => CommandError { message: split_hint(&error).0, ..error.into() },
        _ => cannot_connect(global, error),
    })?;
    if !global.quiet && !is_end {
        note!("nodes and running clients renew their certificates within a minute");
        note!("after that: torchfs tls --finish-rotation");
    }
    Ok(())
}
