//! Whether a restored point is one moment of its tenant's past, and as new as the commands have said.

use std::time::Duration;

use multiraft_server_backup::time::Time;

use super::tenant::{State, Version};

/// What a command has said of a restore.
#[derive(Debug, Clone)]
pub struct Told {
    pub revision: i64,
    pub time: Time,
    /// The point has each change that was acknowledged before this time.
    pub complete: Option<Time>,
    /// The point has no change that began after this time.
    pub asked: Option<Time>,
    pub doubts_users: bool,
}

/// `slack` is the delay between a write's response and the leader's next look at its revision.
pub fn judge(past: &[Version], told: &Told, found: &State, slack: Duration) -> Result<(), String> {
    let of_revision = || past.iter().filter(|it| it.revision == told.revision);
    let first = of_revision()
        .next()
        .ok_or("nobody has written the revision")?;
    if first.state.keys != found.keys {
        return Err(format!(
            "the keys are {:?}, and were {:?}",
            found.keys, first.state.keys
        ));
    }
    if first.begun > told.time || told.asked.is_some_and(|asked| first.begun > asked) {
        return Err(format!("the revision is from {}", first.begun));
    }
    let is_of_the_time = |it: &Version| it.state.access == found.access && it.begun <= told.time;
    let is_near = |it: &Version| told.doubts_users && it.state.access == found.access;
    if !of_revision().any(is_of_the_time) && !past.iter().any(is_near) {
        return Err(format!(
            "the users are not those of that time: {:?}",
            found.access
        ));
    }
    let Some(complete) = told.complete.map(|time| time.minus(slack)) else {
        return Ok(());
    };
    let is_due = |it: &&Version| it.acknowledged.is_some_and(|time| time < complete);
    match past.iter().rfind(is_due) {
        Some(due) if due.revision > told.revision => Err(format!(
            "it lacks revision {} of {}, and nothing says so",
            due.revision, due.begun
        )),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_keys_later_users_and_silent_losses_are_found() {
        let version = |revision, millis, key: &str, user: &str| {
            let mut state = State::default();
            state.keys.insert(key.to_owned(), (0, 0));
            state.access.users.insert(user.to_owned());
            Version {
                revision,
                state,
                begun: Time(millis),
                acknowledged: Some(Time(millis + 1)),
            }
        };
        let past = [
            version(2, 10, "a", "x"),
            version(2, 20, "a", "y"),
            version(3, 30, "b", "y"),
        ];
        let told = |millis, complete| Told {
            revision: 2,
            time: Time(millis),
            complete: Some(Time(complete)),
            asked: None,
            doubts_users: false,
        };
        for (told, found, words) in [
            (told(15, 25), 0, ""),
            (told(25, 25), 1, ""),
            (told(25, 25), 2, "the keys"),
            (told(15, 25), 1, "the users"),
            (told(5, 25), 0, "is from"),
            (told(25, 35), 1, "lacks revision 3"),
        ] {
            let verdict = judge(&past, &told, &past[found].state, Duration::ZERO);
            let text = verdict.err().unwrap_or_default();
            assert!(
                text.contains(words) && text.is_empty() == words.is_empty(),
                "{told:?}: {text}"
            );
        }
    }
}
