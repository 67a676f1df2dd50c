//! The risks that a request for a change can accept by name.

use std::{collections::BTreeSet, fmt, str::FromStr};

/// The key in a refusal's metadata that lists the risks to accept, with commas between them.
pub const METADATA_KEY: &str = "risks";

/// A consequence of a change that needs the operator's consent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Risk {
    /// A store deletes keys that the ring did not write.
    ForeignKeys,
    /// A cache drops or evicts the keys that a move cannot copy.
    DroppedKeys,
    /// A cache deletes every entry of some of its stores.
    EmptiesCache,
    /// One node gets a replica of every slot.
    EverySlot,
    /// A slot's replicas span fewer zones.
    FewerZones,
    /// A slot has fewer replicas.
    FewerReplicas,
    /// The quorums can lose writes, or miss them in reads.
    WeakQuorums,
    /// The leader removes dead nodes that hold a slot's only replica.
    AutoRemove,
}

/// A set of risks.
pub type Risks = BTreeSet<Risk>;

impl Risk {
    /// Every risk.
    pub const ALL: [Self; 8] = [
        Self::ForeignKeys,
        Self::DroppedKeys,
        Self::EmptiesCache,
        Self::EverySlot,
        Self::FewerZones,
        Self::FewerReplicas,
        Self::WeakQuorums,
        Self::AutoRemove,
    ];

    /// The name in requests and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ForeignKeys => "foreign-keys",
            Self::DroppedKeys => "dropped-keys",
            Self::EmptiesCache => "empties-cache",
            Self::EverySlot => "every-slot",
            Self::FewerZones => "fewer-zones",
            Self::FewerReplicas => "fewer-replicas",
            Self::WeakQuorums => "weak-quorums",
            Self::AutoRemove => "auto-remove",
        }
    }
}

impl fmt::Display for Risk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A name that no risk has.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("found {0:?}, expected one of {all}", all = Risk::ALL.map(Risk::name).join(", "))]
pub struct UnknownRisk(String);

impl FromStr for Risk {
    type Err = UnknownRisk;

    fn from_str(name: &str) -> Result<Self, UnknownRisk> {
        let known = Self::ALL.into_iter().find(|risk| risk.name() == name);
        known.ok_or_else(|| UnknownRisk(name.chars().take(40).collect()))
    }
}

/// The names of `risks`.
#[must_use]
pub fn names(risks: &Risks) -> Vec<String> {
    risks.iter().map(Risk::to_string).collect()
}

/// What an operator has agreed to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Consent {
    /// No risk.
    #[default]
    Withheld,
    /// The one risk that the change has.
    Unnamed,
    /// These risks.
    Named(Risks),
}

impl Consent {
    /// Reads a request's `accept` and `accept_risks`.
    ///
    /// # Errors
    /// A name is unknown.
    pub fn of(accept: bool, names: &[String]) -> Result<Self, UnknownRisk> {
        let risks = names.iter().map(|name| name.parse());
        Ok(match risks.collect::<Result<Risks, _>>()? {
            risks if !risks.is_empty() => Self::Named(risks),
            _ if accept => Self::Unnamed,
            _ => Self::Withheld,
        })
    }

    /// Whether the operator has agreed to anything.
    #[must_use]
    pub fn is_given(&self) -> bool {
        *self != Self::Withheld
    }

    /// A request's `accept`. It is false beside names, which an older server would ignore.
    #[must_use]
    pub fn is_unnamed(&self) -> bool {
        *self == Self::Unnamed
    }

    /// The risks that the operator has named.
    #[must_use]
    pub fn named(&self) -> Risks {
        match self {
            Self::Named(risks) => risks.clone(),
            Self::Withheld | Self::Unnamed => Risks::new(),
        }
    }

    /// A request's `accept_risks`.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        names(&self.named())
    }

    /// The risks that are accepted for a change that is known to have those in `found`.
    #[must_use]
    pub fn accepted(&self, found: &Risks) -> Risks {
        match (self, found.len()) {
            // A move finds most of its dropped keys only while it runs.
            (Self::Unnamed, 0) => [Risk::DroppedKeys].into(),
            (Self::Unnamed, 1) => found.clone(),
            _ => self.named(),
        }
    }

    /// Spends an unnamed consent on the only risk in `found`, so that a later step cannot spend it on another.
    pub fn narrow(&mut self, found: &Risks) {
        if self.is_unnamed() && found.len() == 1 {
            *self = Self::Named(found.clone());
        }
    }

    /// The named risks and `risk`.
    #[must_use]
    pub fn and(&self, risk: Risk) -> Self {
        Self::Named(self.named().into_iter().chain([risk]).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unnamed_consent_accepts_one_risk_and_keeps_to_it() {
        let [foreign, dropped] = [Risk::ForeignKeys, Risk::DroppedKeys].map(|risk| [risk].into());
        let mut consent = Consent::Unnamed;
        assert_eq!(consent.accepted(&Risks::new()), dropped);
        assert_eq!(consent.accepted(&foreign), foreign);
        assert_eq!(consent.accepted(&(&foreign | &dropped)), Risks::new());
        consent.narrow(&foreign);
        assert_eq!(consent.accepted(&dropped), foreign);
    }

    #[test]
    fn names_override_the_flag_and_must_be_known() {
        let consent = Consent::of(true, &["every-slot".to_owned()]);
        assert_eq!(consent, Ok(Consent::Named([Risk::EverySlot].into())));
        let error = Consent::of(false, &["all".to_owned()]).expect_err("no risk has that name");
        assert!(error.to_string().contains("foreign-keys, dropped-keys"));
    }
}
