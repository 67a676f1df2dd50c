//! The `initial_cluster` setting.

use std::{collections::BTreeMap, num::NonZeroU64, str::FromStr};

use annulus_ring::Endpoint;
use serde::{Deserialize, Serialize};

/// The first servers of a cluster, written as `1=HOST:PORT,2=HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InitialCluster(pub(crate) BTreeMap<u64, String>);

impl FromStr for InitialCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut servers = BTreeMap::new();
        for item in text.split(',').map(str::trim) {
            let (id, endpoint) = item
                .split_once('=')
                .ok_or_else(|| format!("found {item:?}, expected ID=HOST:PORT"))?;
            let id: NonZeroU64 = id
                .parse()
                .map_err(|_| format!("{id:?} is not a server ID; IDs start at 1"))?;
            let endpoint = Endpoint::new(endpoint)
                .map_err(|error| format!("server {id}: {error}"))?
                .to_string();
            if servers.values().any(|known| *known == endpoint) {
                return Err(format!("{endpoint} is listed twice"));
            }
            if servers.insert(id.get(), endpoint).is_some() {
                return Err(format!("server {id} is listed twice"));
            }
        }
        Ok(Self(servers))
    }
}

impl TryFrom<String> for InitialCluster {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<InitialCluster> for String {
    fn from(InitialCluster(servers): InitialCluster) -> Self {
        let items = servers
            .iter()
            .map(|(id, endpoint)| format!("{id}={endpoint}"));
        items.collect::<Vec<_>>().join(",")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_cluster_needs_distinct_valid_ids_and_addresses() {
        let parse = |text: &str| text.parse::<InitialCluster>().map(String::from);
        assert_eq!(parse("2=b:1, 1=a:1").unwrap(), "1=a:1,2=b:1");
        for bad in ["", "a:1", "0=a:1", "1=a", "1=a:1,1=b:1", "1=a:1,2=a:1"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
