//! CompleteMultipartUpload. It commits the extents of the parts, and derives the object's digests from theirs.

use super::upload_state::{MultipartUpload, StoredPart, UploadRecord, hash, part_error};
use super::{ENTRY_MEMORY_BYTES, Gateway, REQUESTS_AT_A_TIME, SignedRequest};
use crate::checksum::{ChecksumAlgorithm, ChecksumType, ObjectChecksum, TYPE_HEADER, type_of_upload};
use crate::digests::{ObjectDigests, ObjectPart, PARTS_MAX};
use crate::error::{S3Error, S3Result};
use crate::names::ObjectKey;
use crate::request::{S3Request, number};
use crate::response::{S3Response, document};
use crate::signature::hex;
use crate::xml::{XmlItem, XmlWriter, malformed};
use std::collections::BTreeSet;
use torchfs_core::InodeId;
use torchfs_protocol::blocking::blocking;

/// The XML of a part has at least so many bytes.
const PART_XML_BYTES_MIN: u64 = 80;

/// A part that a completion names.
struct ChosenPart {
    number: u64,
    tag: String,
    checksum: Option<ObjectChecksum>,
}

impl Gateway {
    pub(super) async fn complete_upload(&self, key: &ObjectKey, request: SignedRequest<'_>) -> S3Result<S3Response> {
        let (head, multipart) = (request.head, MultipartUpload::of(&self.client, key, request.head)?);
        let mut decoder = request.decoder()?;
        let claimed = decoder.take_checksum()?;
        let work_bytes = (decoder.length() / PART_XML_BYTES_MIN).min(PARTS_MAX as u64) * 2 * ENTRY_MEMORY_BYTES;
        let (items, _reserved) =
            self.receive_items(request.body, decoder, ("CompleteMultipartUpload", PARTS_MAX), work_bytes).await?;
        let chosen = chosen_parts(items)?;
        let names: Vec<_> = chosen.iter().map(|part| (part.number, &part.tag)).collect();
        let fingerprint = hash(&format!("{:?} {names:?}", key.key()));
        let joining = Box::pin(self.join_parts(head, &multipart, &chosen, claimed, &fingerprint));
        let (directory, digests) = match joining.await {
            Ok((directory, digests)) => (Some(directory), digests),
            // Clients repeat the call, also while the first one is at work.
            Err(error) if error.status.is_client_error() => match multipart.open().await {
                Ok(_) => return Err(error),
                Err(ended) => multipart.earlier_answer(&fingerprint).await?.ok_or(ended)?,
            },
            Err(error) => return Err(error),
        };
        if let Some(directory) = directory {
            Box::pin(multipart.finish(directory, &fingerprint, &digests)).await;
        }
        let mut xml = XmlWriter::new("CompleteMultipartUploadResult");
        xml.field("Location", self.hosts.url(head)?).field("Bucket", key.bucket()).field("Key", key.key());
        Ok(document(xml.field("ETag", digests.etag()).checksum_with_type(digests.checksum.as_ref())))
    }

    /// Publishes the object. Returns the directory of the upload, and what the client is told.
    async fn join_parts(
        &self,
        request: &S3Request,
        multipart: &MultipartUpload<'_>,
        chosen: &[ChosenPart],
        claimed: Option<ObjectChecksum>,
        fingerprint: &str,
    ) -> S3Result<(InodeId, ObjectDigests)> {
        let (directory, record) = multipart.open().await?;
        let mut stored = find_parts(multipart, directory, chosen).await?;
        let mut write = self.begin_write(multipart.key, request).await?;
        let scheme = checksum_scheme(request, &record, claimed.as_ref(), chosen)?;
        let (mut parts, mut size) = (Vec::new(), 0);
        for part in &mut stored {
            let mut checksum = part.checksum.take().filter(|it| scheme.is_some_and(|scheme| scheme.0 == it.algorithm));
            // The client has named this algorithm only now.
            if let (None, Some(claimed)) = (&checksum, &claimed) {
                let path = multipart.part_path(part.number, &part.tag);
                checksum =
                    self.compute_digests(&path, &part.attr, 0..part.attr.size, claimed.algorithm).await?.checksum;
            }
            parts.push(ObjectPart { range: size..size + part.attr.size, checksum });
            size += part.attr.size;
        }
        if let Some(claimed) = request.header("x-amz-mp-object-size")?
            && number("x-amz-mp-object-size", claimed)? != size
        {
            return Err(S3Error::invalid(format!(
                "x-amz-mp-object-size is {claimed}, and the parts have {size} bytes"
            )));
        }
        let (checksum, parts) = blocking(move || Ok((whole_checksum(scheme, &parts), parts))).await?;
        if let Some(ObjectChecksum { algorithm, value }) = claimed
            && checksum.as_ref().is_none_or(|whole| whole.value != value && whole.without_parts_count() != value)
        {
            let (name, whole) = (algorithm.name(), checksum.map(|whole| whole.value).unwrap_or_default());
            return Err(S3Error::bad_request(
                "BadDigest",
                format!("the {name} is {value}, and the parts give {whole}"),
            ));
        }
        let mut ranges = Vec::new();
        for group in stored.chunks(REQUESTS_AT_A_TIME) {
            let inodes: Vec<_> = group.iter().map(|part| part.attr.ino).collect();
            for (file, part) in Box::pin(self.client.stored_versions(&inodes)).await.into_iter().zip(group) {
                ranges.push((file.map_err(part_error)?, 0..part.attr.size));
            }
        }
        write.upload.share(ranges)?;
        write.describe(ObjectDigests { tag: joined_tag(chosen), checksum }, &parts)?;
        write.record_in(directory, fingerprint);
        self.commit(write, &record.headers).await.map(|(_, digests)| (directory, digests)).map_err(|mut error| {
            if error.code == "QuotaExceeded" {
                error.message +=
                    "; parts and object count together for a moment, so a multipart upload needs twice its size";
            }
            error
        })
    }
}

fn chosen_parts(items: Vec<XmlItem>) -> S3Result<Vec<ChosenPart>> {
    let checksum = |(name, text): &(String, String)| {
        let algorithm = ChecksumAlgorithm::named(name.strip_prefix("Checksum")?)?;
        Some(ObjectChecksum { algorithm, value: text.trim().to_owned() }).filter(|it| !it.value.is_empty())
    };
    let part = |item: XmlItem| {
        Ok(ChosenPart {
            number: number("PartNumber", item.field("PartNumber")?.trim())?,
            tag: item.field("ETag")?.trim().replace('"', ""),
            checksum: item.fields.iter().find_map(checksum),
        })
    };
    let parts = items.into_iter().map(part).collect::<S3Result<Vec<_>>>()?;
    if parts.is_empty() {
        return Err(malformed("an upload needs at least one part"));
    }
    if !parts.is_sorted_by(|one, next| one.number < next.number) {
        return Err(S3Error::bad_request("InvalidPartOrder", "the numbers of the parts must ascend"));
    }
    Ok(parts)
}

/// The files of the chosen parts, in the same order.
async fn find_parts(
    multipart: &MultipartUpload<'_>,
    directory: InodeId,
    chosen: &[ChosenPart],
) -> S3Result<Vec<StoredPart>> {
    let names: BTreeSet<_> = chosen.iter().map(|part| (part.number, &part.tag[..])).collect();
    let is_chosen = |part: &StoredPart| names.contains(&(part.number, &part.tag[..]));
    let stored = multipart.parts(directory, 0, chosen.len(), &is_chosen).await?;
    for (index, ChosenPart { number, tag, checksum }) in chosen.iter().enumerate() {
        let message = match (stored.get(index).filter(|part| part.number == *number), checksum) {
            (None, _) => format!("no part {number} with the ETag {tag} was uploaded"),
            (Some(StoredPart { checksum: Some(own), .. }), Some(named))
                if own.algorithm == named.algorithm && own != named =>
            {
                format!("part {number} has the {} {}, and not {}", own.algorithm.name(), own.value, named.value)
            }
            _ => continue,
        };
        return Err(S3Error::bad_request("InvalidPart", message));
    }
    Ok(stored)
}

/// That of the upload's beginning, or else that of the checksums in its completion.
fn checksum_scheme(
    request: &S3Request,
    record: &UploadRecord,
    claimed: Option<&ObjectChecksum>,
    chosen: &[ChosenPart],
) -> S3Result<Option<(ChecksumAlgorithm, ChecksumType)>> {
    let wanted = request.header(TYPE_HEADER)?.filter(|kind| !kind.is_empty());
    let Some((algorithm, kind)) = record.scheme else {
        let Some(named) = claimed.or(chosen[0].checksum.as_ref()) else { return Ok(None) };
        return Ok(Some((named.algorithm, type_of_upload(named.algorithm, wanted)?)));
    };
    if claimed.is_some_and(|it| it.algorithm != algorithm)
        || wanted.is_some_and(|it| !it.eq_ignore_ascii_case(kind.name()))
    {
        let message = format!("the upload was created for a {} checksum with {}", kind.name(), algorithm.name());
        return Err(S3Error::bad_request("InvalidRequest", message));
    }
    Ok(record.scheme)
}

fn whole_checksum(scheme: Option<(ChecksumAlgorithm, ChecksumType)>, parts: &[ObjectPart]) -> Option<ObjectChecksum> {
    let (algorithm, kind) = scheme?;
    let sized = parts.iter().map(|part| Some((part.range.end - part.range.start, &part.checksum.as_ref()?.value[..])));
    algorithm.join(kind, &sized.collect::<Option<Vec<_>>>()?)
}

fn joined_tag(parts: &[ChosenPart]) -> String {
    let md5s = parts.iter().flat_map(|part| u128::from_str_radix(&part.tag, 16)).flat_map(u128::to_be_bytes);
    format!("{}-{}", hex(&ChecksumAlgorithm::Md5.digest(&md5s.collect::<Vec<_>>())), parts.len())
}
