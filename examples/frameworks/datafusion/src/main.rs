//! Writes a table as Parquet files below `/captions` with DataFusion, and queries two of its columns.

use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::parquet::file::metadata::ParquetMetaDataReader;
use datafusion::prelude::{SessionConfig, SessionContext};
use std::sync::Arc;
use torchfs_core::Client;

const ROWS: &str = "SELECT value AS id, value % 3 AS label, value * 2654435761 % 1000000007 AS score,
                    'caption ' || (value * value * 7919) || ' of ' || (value * 104729) AS caption FROM range(1000000)";

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::connect_default().await?;
    // By default, DataFusion reads the last 512 KiB of each file to find its footer. These files are small.
    let config = SessionConfig::new().set_usize("datafusion.execution.parquet.metadata_size_hint", 16 << 10);
    let context = SessionContext::new_with_config(config);
    context.register_object_store(ObjectStoreUrl::parse("torchfs://")?.as_ref(), Arc::new(client.object_store()));
    if client.glob("/captions/*.parquet").await?.is_empty() {
        let options = "STORED AS PARQUET OPTIONS (compression snappy, max_row_group_size 100000)";
        context.sql(&format!("COPY ({ROWS}) TO 'torchfs:///captions/' {options}")).await?.collect().await?;
    }

    let before = client.traffic();
    context.register_parquet("captions", "torchfs:///captions/", Default::default()).await?;
    context.sql("SELECT label, sum(score) FROM captions GROUP BY label ORDER BY label").await?.show().await?;
    let received = client.traffic().since(&before).received_bytes;

    let (mut of_columns, mut of_files) = (0, 0);
    for path in client.glob("/captions/*.parquet").await? {
        let file = client.read_file(path).await?;
        for group in ParquetMetaDataReader::new().parse_and_finish(&file)?.row_groups() {
            of_columns += group.column(1).compressed_size() + group.column(2).compressed_size();
        }
        of_files += file.len();
    }
    println!("received {received} bytes for columns of {of_columns}, in files of {of_files}");
    Ok(client.shutdown().await?)
}
