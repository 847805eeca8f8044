//! Objects in buckets, on the Hugging Face Hub and on web servers.
