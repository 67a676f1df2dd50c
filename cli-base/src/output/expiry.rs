//! Warnings about certificates whose renewal is overdue.

use std::time::SystemTime;

use annulus_security::Expiry;

use super::date;

/// Returns a warning if the certificate `what`, or an intermediate that it needs, is overdue.
pub fn certificate_warning(what: &str, expiry: &Expiry) -> Option<String> {
    let now = SystemTime::now();
    (expiry.renew_by <= now).then(|| match expiry.intermediate_at {
        // A certificate that has expired matters more than an intermediate that has not.
        Some(at) if at == expiry.at || now < expiry.at => {
            expires(&format!("an intermediate CA of {what}"), at)
        }
        _ => expires(what, expiry.at),
    })
}

/// Returns a warning if the trusted CA of the certificate `what` is overdue.
pub fn ca_warning(what: &str, expiry: &Expiry) -> Option<String> {
    (expiry.ca_renew_by <= SystemTime::now())
        .then(|| expires(&format!("the trusted CA of {what}"), expiry.ca_at))
}

fn expires(what: &str, at: SystemTime) -> String {
    let verb = if SystemTime::now() < at {
        "expires soon,"
    } else {
        "expired"
    };
    format!("{what} {verb} at {}", date(at))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_warning_names_the_part_of_the_chain_that_needs_renewal() {
        let (now, day) = (SystemTime::now(), Duration::from_secs(86_400));
        let (past, soon, later) = (now - day, now + day, now + 9 * day);
        for (at, intermediate_at, start) in [
            (soon, None, "it expires soon"),
            (soon, Some(later), "an intermediate CA of it expires soon"),
            (past, Some(past), "an intermediate CA of it expired"),
            (past, Some(later), "it expired"),
        ] {
            let expiry = Expiry {
                at,
                renew_by: past,
                intermediate_at,
                ca_at: later,
                ca_renew_by: soon,
            };
            let warning = certificate_warning("it", &expiry).expect("overdue");
            assert!(warning.starts_with(start), "{warning}");
            assert_eq!(ca_warning("it", &expiry), None);
        }
    }
}
