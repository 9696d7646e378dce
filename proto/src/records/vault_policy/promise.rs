//! Makes changing a vault policy a compare-and-swap, by single-decree Paxos with the policy's *rank* as the ballot.
//!
//! A policy's `PolicyTerms` set a vault's deletion grace period, and name the devices that get its keys. Its *issuer*
//! is the device on which the owner changes it. The rank has the *epoch* (the generation of the vault's encryption
//! keys) in its upper half, and the policy's number in its lower.
//!
//! The issuer first asks a quorum of the vault's head replicas to promise the new rank. A replica agrees if it has
//! promised only lower ranks, and returns its own policy. If none of those policies is newer than the issuer's, the
//! issuer publishes. It has succeeded once a quorum stores the new policy and has promised no higher rank. Layout:
//! FORMAT.md, "Vault policies".

use bytes::Bytes;

use super::{PolicyTerms, VAULT_POLICY_VERSION};
use crate::encoding::{DecodeError, Encoder};
use crate::id::{ID_LEN, VaultId};
use crate::key::{SIGNATURE_LEN, SecretKey, SignatureContext};
use crate::signed::{check, seal, signed_part};

/// The Paxos prepare request for a rank. The vault's key signs it, because otherwise any device could block every
/// change by asking for a high rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrepareRequest {
    /// The vault whose key has signed.
    pub vault: VaultId,
    /// The requested rank, as in [`super::VaultPolicy::rank`].
    pub rank: u64,
    /// The signed bytes.
    pub bytes: Bytes,
}

impl PrepareRequest {
    /// The encoded length, in bytes.
    pub const LEN: usize = 2 + ID_LEN + 8 + SIGNATURE_LEN;

    /// Decodes a prepare request and verifies its signature.
    pub fn decode(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut decoder = signed_part(bytes, "promise")?;
        decoder.version("promise", VAULT_POLICY_VERSION)?;
        let vault: VaultId = decoder.id("vault")?;
        let rank = decoder.u64("rank")?;
        decoder.finish()?;
        check(bytes, SignatureContext::PrepareRequest, vault.into(), "promise")?;
        Ok(Self { vault, rank, bytes: Bytes::copy_from_slice(bytes) })
    }
}

impl PolicyTerms {
    pub(super) fn rank(&self) -> u64 {
        u64::from(self.epoch) << 32 | u64::from(self.number)
    }

    /// Raises the rank of these terms above both their present rank and `promised_rank`, which a replica has promised.
    ///
    /// Terms with new keys also get a higher epoch than both, because a failed attempt may have given the promised
    /// epoch's secret to the very device that is now being revoked. For example, terms with epoch 2 and number 5 meet a
    /// promise for epoch 3 and number 7. They get the number 8, and the epoch 4 with new keys or 3 without.
    pub fn advance_past(&mut self, promised_rank: u64, has_new_keys: bool) {
        let promised_epoch = (promised_rank >> 32) as u16;
        let promised_number = promised_rank as u32;
        self.number = self.number.max(promised_number).saturating_add(1);
        self.epoch = self.epoch.max(promised_epoch);
        if has_new_keys {
            self.epoch = self.epoch.saturating_add(1);
        }
    }

    /// Signs the request that replicas promise the rank of these terms.
    #[must_use]
    pub fn sign_prepare(&self, key: &SecretKey) -> PrepareRequest {
        let vault = VaultId::from(key.public());
        let mut encoder = Encoder::new();
        encoder.u16(VAULT_POLICY_VERSION).raw(vault.as_bytes()).u64(self.rank());
        PrepareRequest { vault, rank: self.rank(), bytes: seal(encoder, SignatureContext::PrepareRequest, key) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    /// A vault policy's rank, and a bit for each issuer whose change it has. The greater wins, as in a table.
    type Known = (u64, u8);

    #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
    struct Issuer {
        known: Known,
        promised: u64,
        /// 0 before an attempt, 1 while it asks for promises, 2 while it publishes, and 3 after its success.
        phase: u8,
        proposal: (Known, Known),
        /// A bit for each replica that has agreed in this phase.
        agreed: u8,
        attempts: u8,
    }

    /// Three replicas, each with its promise and vault policy, and two issuers that may stop for ever at any step.
    #[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
    struct World([(u64, Known); 3], [Issuer; 2]);

    impl World {
        /// The second issuer revokes a device.
        fn call(mut self, who: usize, at: usize, keeps_promises: bool) -> Self {
            let issuer = &mut self.1[who];
            let (promised, vault_policy) = &mut self.0[at];
            if issuer.phase == 0 && issuer.attempts < 2 {
                let (rank, changes) = issuer.known;
                let mut terms =
                    PolicyTerms { epoch: (rank >> 32) as u16, number: rank as u32, ..PolicyTerms::default() };
                terms.advance_past(issuer.promised, who == 1);
                issuer.proposal = (issuer.known, (terms.rank(), changes | 1 << who));
                (issuer.phase, issuer.agreed, issuer.attempts) = (1, 0, issuer.attempts + 1);
            }
            if !(1..=2).contains(&issuer.phase) || issuer.agreed & 1 << at != 0 {
                return self;
            }
            let (base, new) = issuer.proposal;
            let before = if keeps_promises { *promised } else { 0 };
            if issuer.phase == 2 {
                *vault_policy = issuer.known.max(*vault_policy);
            }
            (*promised, issuer.promised) = (before.max(new.0), issuer.promised.max(before).max(new.0));
            issuer.known = issuer.known.max(*vault_policy);
            let agrees = match issuer.phase {
                1 => before < new.0 && issuer.known == base,
                _ => before <= new.0 && issuer.known == new,
            };
            issuer.agreed |= u8::from(agrees) << at;
            if !agrees {
                *issuer = Issuer { phase: 0, proposal: Default::default(), agreed: 0, ..*issuer };
            } else if issuer.agreed.count_ones() == 2 {
                (issuer.phase, issuer.agreed, issuer.known) = (issuer.phase + 1, 0, new);
            }
            if issuer.phase == 3 || (issuer.phase, issuer.attempts) == (0, 2) {
                *issuer = Issuer { phase: issuer.phase, attempts: 2, ..Issuer::default() };
            }
            self
        }

        fn gossip(mut self, from: usize, to: usize) -> Self {
            self.0[to].1 = self.0[to].1.max(self.0[from].1);
            self
        }
    }

    /// Whether any order lets a vault policy win that lacks a change whose issuer has reported success.
    fn loses_a_change(keeps_promises: bool) -> bool {
        let mut met = HashSet::new();
        let mut open = vec![World::default()];
        let mut have_both_won = false;
        while let Some(world) = open.pop() {
            let (_, changes) = world.0.iter().map(|(_, vault_policy)| *vault_policy).max().unwrap();
            if (0..2).any(|who| world.1[who].phase == 3 && changes & 1 << who == 0) {
                return true;
            }
            have_both_won |= world.1.iter().all(|issuer| issuer.phase == 3);
            let calls = (0..6).map(|step| world.call(step / 3, step % 3, keeps_promises));
            let gossip = (0..9).map(|step| world.gossip(step / 3, step % 3));
            open.extend(calls.chain(gossip).filter(|next| *next != world && met.insert(*next)));
        }
        assert!(have_both_won);
        false
    }

    #[test]
    fn no_order_of_calls_crashes_and_gossip_loses_a_change() {
        assert!(!loses_a_change(true));
        assert!(loses_a_change(false));
    }

    #[test]
    fn only_the_vaults_key_makes_a_promise() {
        let promise =
            PolicyTerms { epoch: 2, number: 3, ..PolicyTerms::default() }.sign_prepare(&SecretKey::from_seed(&[1; 32]));
        assert_eq!(
            (PrepareRequest::decode(&promise.bytes).unwrap(), PrepareRequest::LEN),
            (promise.clone(), promise.bytes.len())
        );
        for at in 0..promise.bytes.len() {
            let mut changed = promise.bytes.to_vec();
            changed[at] ^= 2;
            assert!(PrepareRequest::decode(&changed.into()).is_err(), "byte {at}");
        }
    }
}
