//! [`Sampler::resume`]: checks that a state is of the same samples in the same order, and moves the sampler there.

use super::identity::DataIdentity;
use super::invalid;
use super::mix::{MixOrder, MixState};
use super::sampler::{PassEnd, ResumedPosition, Sampler};
use super::state::SamplerState;
use super::windows::WindowState;
use crate::error::Result;

impl Sampler {
    /// Continues behind the [batch](super::Batch::state) of a state, with its seed. The number of ranks and the size of
    /// batches may have changed. Behind the last batch of an epoch, it is still in that epoch, with no samples left.
    ///
    /// A snapshot and the copies that `torchfs sync` has made of it on other sites accept each other's states.
    ///
    /// A mix may have other weights, and further or fewer sources. Each source resumes at its saved position.
    /// More [`epoch_samples`](Sampler::epoch_samples) extend the saved epoch, even a finished one.
    ///
    /// # Errors
    /// `InvalidInput` for the state of other samples, of another snapshot, or of another order.
    pub fn resume(&mut self, mut state: SamplerState) -> Result<()> {
        self.upgrade(&mut state);
        let advice = match (&state.snapshot, &self.start.snapshot) {
            (saved, own) if saved == own => "",
            // For records, a fingerprint of live data covers more than one of a snapshot.
            (None, _) | (_, None) if state.live_fingerprint() != self.start.live_fingerprint() => {
                "make the dataset from the snapshot or the live data that the state was saved with; "
            }
            _ => "if the data is unchanged, use resume_any_snapshot; ",
        };
        let mut resumed = self.clone();
        resumed.move_to(state).map_err(|reason| {
            invalid(format!(
                "the state does not fit this sampler: {reason}; {advice}set_epoch begins a new epoch without it"
            ))
        })?;
        *self = resumed.with_divided_windows()?;
        Ok(())
    }

    /// As [`Sampler::resume`], but the samples may be in another snapshot. Their fingerprints are still compared.
    ///
    /// # Errors
    /// `InvalidInput` for the state of other samples, or of another order.
    pub fn resume_any_snapshot(&mut self, mut state: SamplerState) -> Result<()> {
        self.upgrade(&mut state);
        let saved_live_ids = state.live_source_ids();
        if let (Some(saved), Some(present)) = (&mut state.mix, &self.start.mix) {
            let live = |at: usize| self.sources[at].identity.live();
            let id_in =
                |snapshot, at| DataIdentity::new(live(at).fingerprint, snapshot).source_id(self.sources[at].samples);
            saved.rename_sources(present, |position, id, at| match saved_live_ids.get(position) {
                Some(live_id) => *live_id == id_in(None, at),
                None => id == id_in(state.snapshot.clone(), at),
            });
        }
        if state.live_fingerprint() == self.start.live_fingerprint() {
            state.fingerprint.clone_from(&self.start.fingerprint);
        }
        if state.snapshot.is_some() == self.start.snapshot.is_some() || state.fingerprint == self.start.fingerprint {
            state.snapshot.clone_from(&self.start.snapshot);
        }
        self.resume(state)
    }

    /// Replaces the identities that release 0.5 gave to this data, and those of other copies of its snapshots.
    fn upgrade(&self, state: &mut SamplerState) {
        if self
            .data
            .identities()
            .any(|it| state.own_fingerprint() == it.fingerprint_text() && state.snapshot == it.snapshot)
        {
            state.snapshot.clone_from(&self.start.snapshot);
            state.fingerprint.clone_from(&self.start.fingerprint);
        }
        if let Some(mix) = &mut state.mix {
            for source in self.sources.iter() {
                let present = source.saved_identity().source_id(source.samples);
                for identity in source.identities() {
                    mix.replace_id(&identity.source_id(source.samples), &present);
                }
            }
        }
    }

    fn move_to(&mut self, state: SamplerState) -> Result<(), String> {
        let saved_order = state.order.description();
        let own_order = self.start.order.description();
        if saved_order != own_order {
            return Err(format!("its order is {saved_order}, and that of the sampler is {own_order}"));
        }
        if state.windows().is_some_and(WindowState::is_damaged) {
            return Err("its windows are damaged".to_owned());
        }
        if state.consumed > state.samples {
            return Err(format!("it has consumed {} of {} samples", state.consumed, state.samples));
        }
        match (&state.mix, self.start.mix.clone()) {
            (Some(saved), Some(mix)) => return self.move_mix_to(&state, saved, &mix),
            (Some(_), None) => return Err("it was saved with weights".to_owned()),
            (None, Some(_)) => return Err("it was saved without weights".to_owned()),
            (None, None) => {}
        }

        let own = &self.start;
        if state.snapshot != own.snapshot {
            let [saved, own] = [&state, own]
                .map(|it| it.snapshot.as_ref().map_or("live data".into(), |id| format!("the snapshot {id}")));
            return Err(format!("it is of {saved}, and the dataset is of {own}"));
        }
        if self.custom.is_none() && state.samples != own.samples {
            return Err(format!("it is of {} samples, and the dataset has {}", state.samples, own.samples));
        }
        if state.fingerprint != own.fingerprint {
            return Err("the dataset has other samples now, or has them in another order".to_owned());
        }
        if let Some(custom) = &self.custom {
            self.use_custom(custom.of_epoch(state.seed, state.epoch));
            if state.order != self.start.order || state.samples != self.start.samples {
                let rule = "it must depend only on the seed and the epoch";
                return Err(format!("the function returns another order for epoch {} now; {rule}", state.epoch));
            }
        }
        self.resumed = Some(ResumedPosition::default());
        self.pass_end = PassEnd::default();
        self.start = state;
        Ok(())
    }

    fn move_mix_to(&mut self, state: &SamplerState, saved: &MixState, mix: &MixState) -> Result<(), String> {
        let SamplerState { seed, epoch, .. } = *state;
        let samples = self.start.samples;
        let has_ended = state.consumed == state.samples;
        // A further source makes the default epoch longer, which is no reason to return to a finished one.
        let consumed = if has_ended && !self.has_epoch_samples { samples } else { state.consumed.min(samples) };
        let mix = if mix.has_weights_of(saved) && state.samples == samples {
            saved.clone()
        } else {
            let order = MixOrder::new(saved.clone(), seed, state.windows().cloned());
            mix.continuing(&order, saved.place(epoch, state.consumed, state.samples), (epoch, consumed))?
        };
        self.resumed = Some(ResumedPosition { is_extension: has_ended && consumed < samples, ..Default::default() });
        self.pass_end = PassEnd::default();
        let order = state.order.clone();
        self.start = SamplerState { order, seed, epoch, consumed, mix: Some(mix), ..self.start.clone() };
        Ok(())
    }
}
