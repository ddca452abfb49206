//! The local time at which a schedule runs.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use arrayvec::ArrayString;
use jiff::Timestamp;
use jiff::tz::{Offset, TimeZone};
use serde::{Deserialize, Serialize};
use weft_proto::nqn::escape;

/// A time of day in a time zone, such as `02:30 Europe/Berlin`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TimeOfDay {
    /// Since midnight.
    minutes: u16,
    /// A name in the IANA database.
    zone: ArrayString<40>,
}

impl TimeOfDay {
    /// Returns the interval of `every` seconds of local time that contains `time`, unless this release lacks the zone. A local
    /// time that a change of the clocks repeats counts the first time, and one that it skips counts as much later.
    pub(crate) fn interval_at(self, every: u64, time: u64) -> Option<Range<u64>> {
        let zone = TimeZone::get(&self.zone).ok()?;
        let every = i64::try_from(every).ok()?;
        let time = Timestamp::from_second(time.try_into().ok()?).ok()?;
        let first = i64::from(self.minutes) * 60;
        let local = time.as_second() + i64::from(zone.to_offset(time).seconds());
        let number = (local - first).checked_div_euclid(every)?;
        let start = |number: i64| {
            let local = Offset::UTC.to_datetime(Timestamp::from_second(number * every + first).ok()?);
            Some(zone.to_timestamp(local).ok()?.as_second())
        };
        let starts = (number - 2..=number + 3).filter_map(start);
        let begun = starts.clone().filter(|start| *start <= time.as_second()).max()?;
        let next = starts.filter(|start| *start > time.as_second()).min()?;
        Some(begun.try_into().ok()?..next.try_into().ok()?)
    }

    /// Parses `HH:MM ZONE`, and does not look the zone up: stored data must open with any database.
    fn parse(text: &str) -> Option<Self> {
        let (time, zone) = text.trim().split_once(' ')?;
        let (hour, minute) = time.split_once(':')?;
        let hour = hour.parse::<u16>().ok().filter(|hour| *hour < 24)?;
        let minute = minute.parse::<u16>().ok().filter(|minute| *minute < 60)?;
        let is_name = zone.trim().bytes().all(|byte| byte.is_ascii_graphic());
        Some(Self {
            minutes: hour * 60 + minute,
            zone: ArrayString::from(zone.trim()).ok().filter(|_| is_name)?,
        })
    }
}

impl FromStr for TimeOfDay {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let known = Self::parse(text).filter(|time| TimeZone::get(&time.zone).is_ok());
        known.ok_or_else(|| {
            format!(
                "`{}` is not a time of day with a time zone: use one such as \"02:30 Europe/Berlin\" or \"02:30 UTC\"",
                escape(text)
            )
        })
    }
}

impl TryFrom<String> for TimeOfDay {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("malformed time of day")
    }
}

impl From<TimeOfDay> for String {
    fn from(time: TimeOfDay) -> Self {
        time.to_string()
    }
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:02}:{:02} {}",
            self.minutes / 60,
            self.minutes % 60,
            self.zone
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the starts of the intervals in the three days from `day` on, as a runner sees them that looks every minute.
    fn starts(at: &str, every: u64, day: &str) -> Vec<String> {
        let at: TimeOfDay = at.parse().unwrap();
        let first = format!("{day}T00:00Z").parse::<Timestamp>().unwrap().as_second() as u64;
        let times = (first..first + 3 * 86_400).step_by(60);
        let begins = times.filter(|time| at.interval_at(every, *time) != at.interval_at(every, time - 60));
        begins
            .map(|time| {
                Timestamp::from_second(time as i64)
                    .unwrap()
                    .strftime("%d %H:%M")
                    .to_string()
            })
            .collect()
    }

    #[test]
    fn each_day_has_one_interval_when_the_clocks_change() {
        let daily = |day| starts("2:30 Europe/Berlin", 86_400, day);
        assert_eq!(daily("2027-03-27"), ["27 01:30", "28 01:30", "29 00:30"]);
        assert_eq!(daily("2027-10-30"), ["30 00:30", "31 00:30", "01 01:30"]);
        assert_eq!(starts("00:15 Europe/Berlin", 3600, "2027-03-27").len(), 72);
        assert_eq!(starts("00:15 Europe/Berlin", 3600, "2027-10-30").len(), 71);
    }

    #[test]
    fn a_user_must_name_a_known_zone_and_stored_data_need_not() {
        for text in [
            "02:30",
            "24:00 UTC",
            "02:60 UTC",
            "02:30 Mars/Olympus",
            "2 UTC",
            "",
        ] {
            assert!(text.parse::<TimeOfDay>().is_err(), "{text}");
        }
        let stored = TimeOfDay::try_from("02:30 Mars/Olympus".to_owned()).unwrap();
        assert_eq!(stored.interval_at(3600, 1 << 30), None);
    }
}
