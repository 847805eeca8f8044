"""`recorded_files`: the `SampleFiles` for `announce(..., record=PATH)`, from a table that is recorded if none fits."""

from __future__ import annotations

from typing import Any

from torchfs._orders.samples import SampleFiles
from torchfs._reads.keys import KeyedReads
from torchfs._reads.observed_loader import is_importing_main
from torchfs._reads.survey import SamplerSurvey
from torchfs._reads.table_request import NoTableError, dataset_access, find_table, only_no_table_errors
from torchfs.mount import PathLike

# A dataset that hangs after a fork delays the training by this time.
_SAMPLE_SECONDS_MAX = 120


def recorded_files(dataset: Any, loader: Any | None, location: str, mount: PathLike | None, *, strict: bool) -> SampleFiles:
    """If no table can help, the result is empty after one warning. With `strict`, a ValueError takes its place."""
    try:
        with only_no_table_errors():
            if loader is None:
                access = dataset_access(dataset)
                table = find_table(access, location, timeout=_SAMPLE_SECONDS_MAX)
            else:
                survey = SamplerSurvey(loader)
                access = survey.access()
                table = find_table(access, location, timeout=_SAMPLE_SECONDS_MAX, workers=access.workers, order=survey.order)
    except NoTableError as error:
        if is_importing_main():
            # The parent has reported it, or is recording the table with this process.
            return SampleFiles.none(None)
        if strict:
            raise ValueError(f"the reads cannot be recorded: {error}") from error.__cause__
        return SampleFiles.none(error.warning)

    if access.keys is None:
        return SampleFiles(dataset, table, mount, strict=strict)
    reads = KeyedReads(table, access.keys, has_batches=access.has_batches)
    return SampleFiles.for_keys(reads, reads.numbered, mount, strict=strict)
