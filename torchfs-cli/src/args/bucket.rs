//! [`BucketArgs`]: the flags of all commands that take the URL of a bucket.

use crate::output::shell_quoted;
use clap::Args;
use torchfs_objects::Access;

/// How a bucket is reached. Keys are never flags, because other users can read a command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Args)]
#[command(next_help_heading = "Access to buckets")]
pub struct BucketArgs {
    /// Endpoint URL of another provider, such as http://minio:9000 [default: $AWS_ENDPOINT_URL, or that of the profile]
    #[arg(long, value_name = "URL", alias = "endpoint-url")]
    pub endpoint: Option<String>,
    /// The region of an S3 bucket [default: $AWS_REGION, or that of the profile]
    #[arg(long, value_name = "NAME")]
    pub region: Option<String>,
    /// A profile of ~/.aws/config and ~/.aws/credentials [default: $AWS_PROFILE]
    #[arg(long, value_name = "NAME")]
    pub aws_profile: Option<String>,
    /// The storage account of an az:// URL [default: $AZURE_STORAGE_ACCOUNT]
    #[arg(long, value_name = "NAME")]
    pub azure_account: Option<String>,
    /// Send no credentials; for public buckets
    #[arg(long, conflicts_with = "instance_credentials")]
    pub anonymous: bool,
    /// Use the role of this cloud machine, from its instance metadata service; also with TORCHFS_INSTANCE_CREDENTIALS=1
    #[arg(long)]
    pub instance_credentials: bool,
    /// Maximum concurrent requests; fewer are sent while the server throttles [default: 256]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub requests: Option<u16>,
}

impl BucketArgs {
    /// The options for the library.
    pub fn access(&self) -> Access {
        let mut access = Access::default();
        access.endpoint.clone_from(&self.endpoint);
        access.region.clone_from(&self.region);
        access.profile.clone_from(&self.aws_profile);
        access.account.clone_from(&self.azure_account);
        access.anonymous = self.anonymous;
        // Python starts its agent without flags.
        let is_permitted = std::env::var_os("TORCHFS_INSTANCE_CREDENTIALS").is_some_and(|value| value == "1");
        access.instance_credentials = self.instance_credentials || is_permitted;
        access.reports_failed_urls = true;
        access.requests_max = self.requests.map(usize::from);
        access
    }

    /// The flags that decide which bucket is reached and how, for a suggested command. Each ends with a space.
    pub fn flags_text(&self) -> String {
        self.words().iter().map(|word| shell_quoted(word.as_bytes()) + " ").collect()
    }

    /// The same flags as words of a command line.
    pub fn words(&self) -> Vec<&str> {
        let values = [
            ("--endpoint", &self.endpoint),
            ("--region", &self.region),
            ("--aws-profile", &self.aws_profile),
            ("--azure-account", &self.azure_account),
        ];
        let values = values.into_iter().filter_map(|(flag, value)| Some([flag, value.as_deref()?]));
        let switches = [("--anonymous", self.anonymous), ("--instance-credentials", self.instance_credentials)];
        values.flatten().chain(switches.into_iter().filter_map(|(flag, is_given)| is_given.then_some(flag))).collect()
    }
}
