//! Writes the closing sentence of `bench fsync`. It names the number of groups at which one shared log becomes faster than a file for
//! each group.

use super::Row;
use crate::groups::readable;

/// The minimum speedup that counts as a gain. A smaller one is within the noise of a short measurement.
const MIN_GAIN: f64 = 1.5;

/// Returns the sentence. `rows` must be sorted by their number of groups.
pub(super) fn sentence(rows: &[Row], sync_ms: f64) -> String {
    // `batched` is the measurement with the shared log, and `unbatched` the one without it.
    let gain = |row: &Row| row.batched.appends_per_s.0 / row.unbatched.appends_per_s.0;
    let gains: Vec<_> = rows.iter().map(|row| (row.groups, gain(row))).collect();
    let sharing = match break_even(&gains) {
        Some((groups, gain)) => {
            format!("pays from {groups} groups, where it appends {gain:.1} times as fast")
        }
        None => "shows no lasting gain for these numbers of groups".to_owned(),
    };
    format!(
        "A sync takes {} ms on this disk, and sharing the log {sharing}.",
        readable(sync_ms)
    )
}

/// Returns the smallest number of groups that shows a gain, provided that all larger numbers do too. The result and the elements of
/// `gains` are `(number of groups, speedup)`.
///
/// A single group never counts, because it shares its syncs with no other group.
fn break_even(gains: &[(u32, f64)]) -> Option<(u32, f64)> {
    let measured = gains.iter().copied().filter(|(_, gain)| gain.is_finite());
    let shows_gain = |&(groups, gain): &(u32, f64)| groups > 1 && gain >= MIN_GAIN;
    measured.rev().take_while(shows_gain).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn break_even_is_the_smallest_group_count_from_which_all_counts_gain() {
        for (gains, expected) in [
            ([2.0, 2.0, 3.0, 9.0], Some(4)),
            ([1.0, 1.6, 1.2, 9.0], Some(64)),
            ([1.0, 1.1, 2.0, f64::INFINITY], Some(16)),
            ([1.0, 2.0, 2.0, 1.1], None),
        ] {
            let gains: Vec<_> = [1, 4, 16, 64].into_iter().zip(gains).collect();
            assert_eq!(break_even(&gains).map(|it| it.0), expected, "{gains:?}");
        }
    }
}
