//! The playground's interactive mode: key handling and the redraw loop.

use std::io;
use std::time::{Duration, Instant};

use ratatui::DefaultTerminal;
use ratatui::crossterm::event;
use ratatui::crossterm::event::{Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};

use super::nodes::ProcessState;
use super::script::ScriptStep;
use super::{Playground, screen};
use crate::exit::Failure;

/// Redraw interval.
const FRAME_INTERVAL: Duration = Duration::from_millis(100);
/// How long an error from a key press stays visible.
const NOTE_DURATION: Duration = Duration::from_secs(4);

/// Checks that a terminal is available.
///
/// # Errors
/// [`Failure::Usage`] if there is none.
pub(super) fn require_terminal() -> Result<(), Failure> {
    if crate::output::terminal::is_interactive() {
        return Ok(());
    }
    Err(Failure::Usage(
        "the playground needs a terminal; without one, use a script: --script 'kill 2; wait 3; \
         start 2; wait 5; quit'"
            .to_owned(),
    ))
}

/// Runs the interactive screen until the user quits. Always restores the terminal.
pub(super) fn run(playground: &mut Playground) -> Result<(), Failure> {
    let unusable = |error: io::Error| Failure::Refused(format!("terminal error: {error}"));
    let mut terminal = ratatui::try_init().map_err(unusable)?;
    let ended = Screen { selected: 0, note: None }.run(playground, &mut terminal);
    ratatui::restore();
    ended.map_err(unusable)
}

struct Screen {
    selected: usize,
    note: Option<(Instant, String)>,
}

/// The action bound to a key.
#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyAction {
    Select(usize),
    Run(ScriptStep),
    Quit,
    Ignore,
}

impl Screen {
    fn run(
        mut self,
        playground: &mut Playground,
        terminal: &mut DefaultTerminal,
    ) -> io::Result<()> {
        while !playground.is_interrupted() {
            playground.poll_nodes();
            self.note = self.note.filter(|(since, _)| since.elapsed() < NOTE_DURATION);
            let note = self.note.as_ref().map_or("", |(_, note)| note.as_str());
            terminal.draw(|frame| screen::draw(frame, &playground.board, self.selected, note))?;
            if !event::poll(FRAME_INTERVAL)? {
                continue;
            }
            let Event::Key(key) = event::read()? else { continue };
            let count = playground.nodes.len();
            match key_action(key, self.selected, count, playground.nodes[self.selected].process) {
                KeyAction::Quit => return Ok(()),
                KeyAction::Select(at) => self.selected = at,
                KeyAction::Run(step) => {
                    let failed = playground.step(step).err();
                    self.note = failed.map(|problem| (Instant::now(), problem));
                }
                KeyAction::Ignore => {}
            }
        }
        Ok(())
    }
}

fn key_action(key: KeyEvent, selected: usize, count: usize, process: ProcessState) -> KeyAction {
    if key.kind == KeyEventKind::Release {
        return KeyAction::Ignore;
    }
    let control = key.modifiers.contains(KeyModifiers::CONTROL);
    match key.code {
        KeyCode::Char('c') if control => KeyAction::Quit,
        KeyCode::Char('q') | KeyCode::Esc => KeyAction::Quit,
        KeyCode::Char('k') => KeyAction::Run(ScriptStep::Kill(selected)),
        KeyCode::Char('s' | 'r') => KeyAction::Run(ScriptStep::Start(selected)),
        KeyCode::Char('t') => KeyAction::Run(ScriptStep::Stop(selected)),
        KeyCode::Char('f') if process == ProcessState::Frozen => {
            KeyAction::Run(ScriptStep::Thaw(selected))
        }
        KeyCode::Char('f') => KeyAction::Run(ScriptStep::Freeze(selected, None)),
        KeyCode::Up | KeyCode::Left => KeyAction::Select((selected + count - 1) % count),
        KeyCode::Down | KeyCode::Right | KeyCode::Tab => KeyAction::Select((selected + 1) % count),
        KeyCode::Char(digit) => {
            let number = digit.to_digit(10).and_then(|digit| usize::try_from(digit).ok());
            let at = number.filter(|number| (1..=count).contains(number));
            at.map_or(KeyAction::Ignore, |number| KeyAction::Select(number - 1))
        }
        _ => KeyAction::Ignore,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pressed(code: KeyCode, process: ProcessState) -> KeyAction {
        key_action(KeyEvent::new(code, KeyModifiers::NONE), 2, 3, process)
    }

    #[test]
    fn keys_select_a_node_and_act_on_it() {
        let running = ProcessState::Running;
        assert_eq!(pressed(KeyCode::Char('1'), running), KeyAction::Select(0));
        assert_eq!(pressed(KeyCode::Char('4'), running), KeyAction::Ignore);
        assert_eq!(pressed(KeyCode::Char('0'), running), KeyAction::Ignore);
        assert_eq!(pressed(KeyCode::Down, running), KeyAction::Select(0));
        assert_eq!(pressed(KeyCode::Up, running), KeyAction::Select(1));
        assert_eq!(pressed(KeyCode::Char('k'), running), KeyAction::Run(ScriptStep::Kill(2)));
        assert_eq!(
            pressed(KeyCode::Char('f'), running),
            KeyAction::Run(ScriptStep::Freeze(2, None))
        );
        assert_eq!(
            pressed(KeyCode::Char('f'), ProcessState::Frozen),
            KeyAction::Run(ScriptStep::Thaw(2))
        );
        let control_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(key_action(control_c, 0, 3, running), KeyAction::Quit);
        assert_eq!(pressed(KeyCode::Char('c'), running), KeyAction::Ignore);
    }
}
