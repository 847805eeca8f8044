use torchfs_core::Client;

#[tokio::main]
async fn main() -> torchfs_core::Result<()> {
    let client = Client::connect(["127.0.0.1:7100"]).await?;
    client.write_file("/hello", "bytes").await?;
    let file = client.open("/hello").await?;
    assert_eq!(file.read_at(1, 3).await?, "yte");
    Ok(())
}
