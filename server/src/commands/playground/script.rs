//! Playground actions, and the parser for `--script`.

use std::str::FromStr;
use std::time::Duration;

/// Maximum duration in a script, in seconds.
const SECONDS_MAX: f64 = 3_600.0;
/// Maximum number of steps in a script.
const STEPS_MAX: usize = 10_000;
/// The highest node number, which is also the limit of `--nodes`.
const NODES_MAX: usize = 9;

/// One playground action. Nodes are indexed from 0 here and numbered from 1 in the UI.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum ScriptStep {
    /// End the node at once with `SIGKILL`.
    Kill(usize),
    /// Ask the node to shut down gracefully.
    Stop(usize),
    /// Restart a killed or stopped node on the same data directory.
    Start(usize),
    /// Send `SIGSTOP`, and resume after the duration if one is given.
    Freeze(usize, Option<Duration>),
    /// Resume a frozen node with `SIGCONT`.
    Thaw(usize),
    /// Wait while the cluster runs.
    Wait(Duration),
    Quit,
}

impl ScriptStep {
    /// The index of the affected node.
    pub(super) fn node(self) -> Option<usize> {
        match self {
            Self::Kill(index) | Self::Stop(index) | Self::Start(index) | Self::Freeze(index, _) => {
                Some(index)
            }
            Self::Thaw(index) => Some(index),
            Self::Wait(_) | Self::Quit => None,
        }
    }
}

/// The steps of a `--script`, in the order in which they run.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Script(pub(super) Vec<ScriptStep>);

impl Script {
    /// The highest node number in the script, counting from 1.
    pub(super) fn highest(&self) -> usize {
        self.0.iter().filter_map(|step| step.node()).map(|index| index + 1).max().unwrap_or(0)
    }
}

/// A script parse error.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "{0}; expected kill N, stop N, start N, freeze N [SECONDS], thaw N, wait SECONDS or quit, \
     separated by ;"
)]
pub(crate) struct ScriptError(String);

impl FromStr for Script {
    type Err = ScriptError;

    fn from_str(text: &str) -> Result<Self, ScriptError> {
        let pieces = text.split([';', '\n']).map(str::trim).filter(|piece| !piece.is_empty());
        let steps = pieces.map(step).collect::<Result<Vec<_>, _>>()?;
        match steps.len() {
            0 => Err(ScriptError("the script is empty".to_owned())),
            1..=STEPS_MAX => Ok(Self(steps)),
            _ => Err(ScriptError(format!("the script has more than {STEPS_MAX} steps"))),
        }
    }
}

fn step(text: &str) -> Result<ScriptStep, ScriptError> {
    let words: Vec<&str> = text.split_whitespace().collect();
    let (command, rest) = (words[0], &words[1..]);
    Ok(match (command, rest) {
        ("kill", [node]) => ScriptStep::Kill(number(node)?),
        ("stop", [node]) => ScriptStep::Stop(number(node)?),
        ("start" | "restart", [node]) => ScriptStep::Start(number(node)?),
        ("freeze", [node]) => ScriptStep::Freeze(number(node)?, None),
        ("freeze", [node, span]) => ScriptStep::Freeze(number(node)?, Some(seconds(span)?)),
        ("thaw", [node]) => ScriptStep::Thaw(number(node)?),
        ("wait", [span]) => ScriptStep::Wait(seconds(span)?),
        ("quit", []) => ScriptStep::Quit,
        _ => return Err(ScriptError(format!("invalid command '{text}'"))),
    })
}

fn number(text: &str) -> Result<usize, ScriptError> {
    let number = text.trim_start_matches('n').parse::<usize>().ok();
    let index = number.filter(|number| (1..=NODES_MAX).contains(number)).map(|number| number - 1);
    index.ok_or_else(|| ScriptError(format!("invalid node number '{text}' (must be 1 to 9)")))
}

fn seconds(text: &str) -> Result<Duration, ScriptError> {
    let invalid = || ScriptError(format!("invalid duration '{text}' (must be 0 to 3600 seconds)"));
    let seconds = text.trim_end_matches('s').parse::<f64>().map_err(|_| invalid())?;
    let fits = (0.0..=SECONDS_MAX).contains(&seconds);
    fits.then(|| Duration::from_secs_f64(seconds)).ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_parses_to_steps_in_order() {
        let script: Script =
            "kill 2; wait 0.5; start n2\nfreeze 1 4;thaw 1 ; stop 3; quit;".parse().unwrap();
        let expected = [
            ScriptStep::Kill(1),
            ScriptStep::Wait(Duration::from_millis(500)),
            ScriptStep::Start(1),
            ScriptStep::Freeze(0, Some(Duration::from_secs(4))),
            ScriptStep::Thaw(0),
            ScriptStep::Stop(2),
            ScriptStep::Quit,
        ];
        assert_eq!((script.0.as_slice(), script.highest()), (expected.as_slice(), 3));
    }

    #[test]
    fn invalid_script_gives_helpful_error() {
        for wrong in [
            "", ";", "kill", "kill 0", "kill x", "wait -1", "wait NaN", "wait 1e9", "dance 1",
            "quit 1",
        ] {
            let error = wrong.parse::<Script>().unwrap_err().to_string();
            assert!(error.contains("expected kill N"), "{wrong}: {error}");
        }
        assert!("kill 0".parse::<Script>().unwrap_err().to_string().contains("'0'"));
    }
}
