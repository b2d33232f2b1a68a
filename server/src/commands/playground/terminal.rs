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

/// How often the screen is redrawn.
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
    Err(Failure::usage(
        "the playground needs a terminal; without one, use a script: --script 'kill 2; wait 3; \
         start 2; wait 5; quit'",
    ))
}

/// Runs the interactive screen until the user quits. Always restores the terminal.
pub(super) fn run(playground: &mut Playground) -> Result<(), Failure> {
    let unusable = |error: io::Error| Failure::Refused(format!("terminal error: {error}"));
    let mut terminal = ratatui::try_init().map_err(unusable)?;
    let result = event_loop(playground, &mut terminal);
    ratatui::restore();
    result.map_err(unusable)
}

/// The action bound to a key.
#[derive(Clone, Copy, PartialEq, Debug)]
enum KeyAction {
    Select(usize),
    Run(ScriptStep),
    Quit,
    Ignore,
}

fn event_loop(playground: &mut Playground, terminal: &mut DefaultTerminal) -> io::Result<()> {
    let mut selected = 0;
    let mut last_error: Option<(Instant, String)> = None;
    while !playground.is_interrupted() {
        playground.poll_nodes();
        last_error = last_error.filter(|(since, _)| since.elapsed() < NOTE_DURATION);
        let note = last_error.as_ref().map_or("", |(_, note)| note.as_str());
        terminal.draw(|frame| {
            screen::draw(
                frame,
                &playground.board,
                selected,
                &playground.console_links[selected],
                note,
            )
        })?;
        if !event::poll(FRAME_INTERVAL)? {
            continue;
        }
        let Event::Key(key) = event::read()? else { continue };
        let count = playground.nodes.len();
        match key_action(key, selected, count, playground.nodes[selected].process) {
            KeyAction::Quit => return Ok(()),
            KeyAction::Select(index) => selected = index,
            KeyAction::Run(step) => {
                let error = playground.step(step).err();
                last_error = error.map(|problem| (Instant::now(), problem));
            }
            KeyAction::Ignore => {}
        }
    }
    Ok(())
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
            let valid = number.filter(|number| (1..=count).contains(number));
            valid.map_or(KeyAction::Ignore, |number| KeyAction::Select(number - 1))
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
        for (code, action) in [
            (KeyCode::Char('1'), KeyAction::Select(0)),
            (KeyCode::Char('4'), KeyAction::Ignore),
            (KeyCode::Char('0'), KeyAction::Ignore),
            (KeyCode::Char('c'), KeyAction::Ignore),
            (KeyCode::Down, KeyAction::Select(0)),
            (KeyCode::Up, KeyAction::Select(1)),
            (KeyCode::Char('k'), KeyAction::Run(ScriptStep::Kill(2))),
            (KeyCode::Char('f'), KeyAction::Run(ScriptStep::Freeze(2, None))),
        ] {
            assert_eq!(pressed(code, running), action);
        }
        let thaw = KeyAction::Run(ScriptStep::Thaw(2));
        assert_eq!(pressed(KeyCode::Char('f'), ProcessState::Frozen), thaw);
        let control_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        assert_eq!(key_action(control_c, 0, 3, running), KeyAction::Quit);
    }
}
