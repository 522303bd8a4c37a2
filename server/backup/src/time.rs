//! Wall-clock timestamps, and their text form.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use chrono::{DateTime, SecondsFormat};

/// Milliseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Time(pub u64);

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

impl Time {
    /// Returns the current time. A node uses the time on which its cluster agrees, and a command uses the machine's clock. The
    /// result is rounded up, so that no past event has a later timestamp.
    pub fn now() -> Self {
        Self(millis(multiraft_kv::clock::agreed()) + 1)
    }

    /// Returns the time that has passed since this one, or zero if this one is in the future.
    pub fn elapsed(self) -> Duration {
        Duration::from_millis(Self::now().0.saturating_sub(self.0))
    }

    /// Returns the time that is `duration` earlier, but not before 1970.
    #[must_use]
    pub fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(millis(duration)))
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match i64::try_from(self.0)
            .ok()
            .and_then(DateTime::from_timestamp_millis)
        {
            Some(time) => f.write_str(&time.to_rfc3339_opts(SecondsFormat::Millis, true)),
            None => write!(f, "{} ms after 1970", self.0),
        }
    }
}

/// Parses RFC 3339. Also accepts a space in place of `T`, a time without seconds, a decimal comma, and the offset as `date` and git
/// print it, such as `+0100`.
impl FromStr for Time {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // `parse` appends `ending` to the text, and tries each accepted format.
        let parse = |ending: &str| {
            let text = format!("{}{ending}", text.trim()).replace(',', ".");
            DateTime::parse_from_rfc3339(&text)
                .or_else(|_| text.parse())
                .or_else(|_| DateTime::parse_from_str(&text.replacen('T', " ", 1), "%F %R%#z"))
        };
        match parse("") {
            Ok(time) => Ok(Self(time.timestamp_millis().try_into().unwrap_or(0))),
            // If the text parses once a zone is appended, the zone was the only missing part.
            Err(_)
                if ["Z", ":00Z", "T00:00:00Z"]
                    .into_iter()
                    .any(|ending| parse(ending).is_ok()) =>
            {
                Err(
                    "the time has no time zone: end it with Z for UTC or with an offset, as in 2026-12-01T10:00:00+01:00",
                )
            }
            Err(_) => Err("write a time such as 2026-12-01T10:00:00Z, or an age such as 15m"),
        }
    }
}
