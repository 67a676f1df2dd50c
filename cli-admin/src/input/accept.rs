//! `--accept` for the commands that can have several risks.

use annulus_proto::risk::{self, Consent, Risk, Risks};
use clap::Args;

use super::values::trimmed;

/// `--accept`.
#[derive(Clone, Debug, Default, Args)]
pub struct Accept {
    /// Accept the risks that a refusal has named. Without names: the only risk, or if there is none, dropped-keys
    #[arg(
        id = "accept",
        long = "accept",
        value_name = "RISK,..",
        num_args = 0..=1,
        require_equals = true,
        value_delimiter = ',',
        value_parser = trimmed::<Risk>
    )]
    risks: Option<Vec<Risk>>,
}

impl Accept {
    /// What the flag agrees to.
    pub fn consent(&self) -> Consent {
        match self.risks.as_deref() {
            None => Consent::Withheld,
            Some([]) => Consent::Unnamed,
            Some(risks) => Consent::Named(risks.iter().copied().collect()),
        }
    }
}

/// The risks that the command itself finds in a change, each with its description.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Found(Vec<(Risk, String)>);

impl Found {
    /// Adds `risk` for each of its `descriptions`.
    pub fn add(&mut self, risk: Risk, descriptions: impl IntoIterator<Item = String>) {
        let described = descriptions.into_iter().map(|text| (risk, text));
        self.0.extend(described);
    }

    /// The risks, each once.
    pub fn risks(&self) -> Risks {
        self.0.iter().map(|(risk, _)| *risk).collect()
    }

    /// The descriptions, which name their risks if there are several.
    pub fn descriptions(&self) -> Vec<String> {
        let is_single = self.risks().len() == 1;
        let describe = |(risk, text): &(Risk, String)| match is_single {
            true => text.clone(),
            false => format!("({risk}) {text}"),
        };
        self.0.iter().map(describe).collect()
    }

    /// The flag that a command with `consent` lacks, if any.
    pub fn missing_flag(&self, consent: &Consent) -> Option<String> {
        let risks = self.risks();
        if risks.is_subset(&consent.accepted(&risks)) {
            return None;
        }
        if risks.len() == 1 && !consent.is_given() {
            return Some("--accept".to_owned());
        }
        let names = risk::names(&(&risks | &consent.named()));
        Some(format!("--accept={}", names.join(",")))
    }
}

/// Narrows `consent` to the risk that the servers have accepted for one of a command's requests.
pub fn spend(consent: &mut Consent, accepted_risks: &[String]) {
    let risks = accepted_risks.iter().filter_map(|name| name.parse().ok());
    consent.narrow(&risks.collect());
}
