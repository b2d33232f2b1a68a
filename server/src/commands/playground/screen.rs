//! Draws the playground's screen, which fits in 80 columns by 24 lines.

use std::time::Duration;

use quorate_node::configuration::CopyStatus;
use ratatui::Frame;
use ratatui::layout::Constraint::{Length, Min};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize as _};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Block, Cell, Paragraph, Row, Table, Wrap};

use super::board::{Board, BoardState, NodeRow};
use super::nodes::ProcessState;
use super::{BUILD_NOTICE, DATABASE};

/// Height of the writer panel, including its border.
const STATS_HEIGHT: u16 = 6;
/// Height of the reason why writes wait.
const REASON_HEIGHT: u16 = 3;

/// Draws the whole screen. `selected` is the selected node, and `console` the link to its console.
pub(super) fn draw(
    frame: &mut Frame<'_>,
    board: &Board,
    selected: usize,
    console: &str,
    note: &str,
) {
    let state = board.lock();
    let nodes_height = u16::try_from(state.rows.len()).unwrap_or(u16::MAX).saturating_add(3);
    let reason = why_writes_wait(&state);
    let reason_height = Length(if reason.is_some() { REASON_HEIGHT } else { 0 });
    let parts =
        [Length(nodes_height), reason_height, Length(STATS_HEIGHT), Min(1), Length(1), Length(1)];
    let [above, notice, middle, below, link, keys] = Layout::vertical(parts).areas(frame.area());
    let reason = Paragraph::new(reason.unwrap_or_default()).wrap(Wrap { trim: true });
    frame.render_widget(reason.red().bold(), notice);
    draw_nodes(frame, above, &state, selected);
    draw_stats(frame, middle, &state);
    draw_events(frame, below, &state);
    // The link alone nearly fills 80 columns.
    let label = "console: ";
    let label = if label.len() + console.len() <= link.width.into() { label } else { "" };
    frame.render_widget(Line::from(vec![label.dim(), console.underlined()]), link);
    let help = "1-9 select  k kill  f freeze/resume  s start  t stop  q quit";
    let footer = if note.is_empty() { Line::from(help).dim() } else { Line::from(note).yellow() };
    frame.render_widget(Paragraph::new(footer), keys);
}

fn why_writes_wait(state: &BoardState) -> Option<String> {
    if state.rows.iter().all(|row| row.process != ProcessState::Running) {
        return Some("Writes wait: no node is running.".to_owned());
    }
    let obstacle = state.obstacle.as_ref()?;
    Some(format!("Writes wait: {}. {}.", obstacle.message, obstacle.next_step))
}

fn draw_nodes(frame: &mut Frame<'_>, area: Rect, state: &BoardState, selected: usize) {
    let head = ["", "NODE", "PROCESS", "SERVER", "OWNER", "COPY", "LSN", ""];
    let widths = [2, 5, 8, 11, 6, 14, 9].map(Length).into_iter().chain([Min(6)]);
    let rows = state.rows.iter().enumerate();
    let rows = rows.map(|(index, row)| node_row(row, index == selected, state.is_owner(row)));
    let table = Table::new(rows, widths)
        .header(Row::new(head).style(Style::new().add_modifier(Modifier::BOLD)))
        .block(Block::bordered().title(format!(" quorate playground: database {DATABASE} ")));
    frame.render_widget(table, area);
}

fn node_row(row: &NodeRow, selected: bool, is_owner: bool) -> Row<'static> {
    let color = match row.process {
        ProcessState::Running => Color::Green,
        ProcessState::Frozen | ProcessState::Leaving => Color::Yellow,
        ProcessState::Killed | ProcessState::Stopped | ProcessState::Exited => Color::Red,
    };
    let is_up = row.is_up();
    let server = match row.online {
        Some(true) if is_up => "ONLINE",
        // Without a quorum, the cluster cannot record that a server is away.
        Some(true) => "UNREACHABLE",
        Some(false) => "AWAY",
        None => "-",
    };
    let is_online = is_up && row.copy == Some(CopyStatus::Online);
    let cells = [
        Cell::from(if selected { ">" } else { "" }),
        Cell::from(row.name.clone()),
        Cell::from(row.process.label()).style(Style::new().fg(color)),
        Cell::from(server),
        Cell::from(if is_owner { "X" } else { "" }),
        Cell::from(row.copy_label()).style(if is_online {
            Style::new()
        } else {
            Style::new().fg(Color::Yellow)
        }),
        Cell::from(row.lsn.map_or_else(|| "-".to_owned(), |lsn| lsn.to_string())),
        Cell::from(if row.has_writer && is_up { "<- writer" } else { "" }),
    ];
    let style = if selected { Style::new().add_modifier(Modifier::BOLD) } else { Style::new() };
    Row::new(cells).style(style)
}

fn draw_stats(frame: &mut Frame<'_>, area: Rect, state: &BoardState) {
    let stats = &state.stats;
    let error_count = |number: u64| {
        let text = number.to_string();
        if number == 0 { text.green().bold() } else { text.red().bold() }
    };
    let waiting = state.waiting.iter().flatten().map(std::time::Instant::elapsed).max();
    let waiting = waiting.filter(|waiting| *waiting >= super::board::STALL);
    let waiting =
        waiting.map_or_else(String::new, |w| format!(", now waiting {}", format_duration(w)));
    let refused = match stats.refused {
        0 => String::new(),
        refused => format!("   refused without quorum {refused}"),
    };
    let last_error = stats.last_error.as_ref().map(|error| format!("last error: {error}"));
    let lines = vec![
        Line::from(vec![
            Span::from(format!("written {}   errors ", stats.written)),
            error_count(stats.errors),
            Span::from(refused).yellow(),
        ]),
        Line::from(vec![
            Span::from(format!("read back {} of {}   lost ", stats.found, stats.expected)),
            error_count(stats.lost),
            Span::from("   duplicated "),
            error_count(stats.duplicated),
        ]),
        Line::from(format!(
            "longest wait {}, last stall {}{waiting}",
            format_duration(stats.longest),
            format_duration(stats.last_stall)
        )),
        Line::from(last_error.unwrap_or_default()).red(),
    ];
    let notice = BUILD_NOTICE.map(|notice| format!(" {notice} ")).unwrap_or_default();
    let block = Block::bordered().title(" writer ").title_bottom(notice.yellow());
    frame.render_widget(Paragraph::new(lines).block(block), area);
}

/// Formats a duration in milliseconds or seconds.
pub(super) fn format_duration(time: Duration) -> String {
    match time.as_millis() {
        0..1_000 => format!("{} ms", time.as_millis()),
        _ => format!("{:.1} s", time.as_secs_f64()),
    }
}

fn draw_events(frame: &mut Frame<'_>, area: Rect, state: &BoardState) {
    let height = usize::from(area.height.saturating_sub(2));
    let from = state.events.len().saturating_sub(height);
    let event =
        |(at, text): &(Duration, String)| Line::from(format!("{:7.1} s  {text}", at.as_secs_f64()));
    let lines: Vec<Line<'_>> = state.events.iter().skip(from).map(event).collect();
    frame.render_widget(Paragraph::new(lines).block(Block::bordered().title(" events ")), area);
}

#[cfg(test)]
mod tests {
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;

    use super::*;

    fn render(board: &Board, (columns, lines): (u16, u16)) -> String {
        let mut terminal = Terminal::new(TestBackend::new(columns, lines)).unwrap();
        terminal.draw(|frame| draw(frame, board, 1, "", "")).unwrap();
        terminal.backend().to_string()
    }

    fn board(nodes: usize) -> Board {
        let board = Board::new((1..=nodes).map(|n| format!("n{n}")).collect(), 1, false);
        {
            let mut state = board.lock();
            let row = &mut state.rows[0];
            (row.online, row.owns, row.has_writer, row.lsn) =
                (Some(true), true, true, Some(123_456));
            row.copy = Some(CopyStatus::Synchronizing);
            state.rows[1].process = ProcessState::Killed;
            state.stats.written = 4_711;
            state.stats.longest = Duration::from_millis(412);
        }
        board.event("n2 was killed");
        board
    }

    #[test]
    fn small_screen_shows_essentials_for_three_and_nine_nodes() {
        for nodes in [3, 9] {
            let screen = render(&board(nodes), (80, 24));
            for wanted in [
                "n1    running  ONLINE      X      SYNCHRONIZING  123456",
                "<- write",
                ">  n2    killed",
                "written 4711   errors 0",
                "lost 0",
                "longest wait 412 ms",
                "n2 was killed",
                "k kill",
                "q quit",
            ] {
                assert!(screen.contains(wanted), "{nodes} nodes, {wanted}:\n{screen}");
            }
        }
    }

    #[test]
    fn only_a_development_build_says_that_a_release_is_faster() {
        let screen = render(&board(3), (80, 24));
        assert_eq!(
            screen.contains("a release is several times faster"),
            quorate_system::IS_DEV_BUILD
        );
    }

    #[test]
    fn drawing_succeeds_at_any_size() {
        for size in [(1, 1), (20, 5), (300, 100)] {
            let _ = render(&board(9), size);
        }
    }

    #[test]
    fn newest_events_are_shown() {
        let board = board(3);
        for number in 0..100 {
            board.event(format!("event {number}."));
        }
        let screen = render(&board, (80, 24));
        assert!(screen.contains("event 99.") && !screen.contains("event 0."), "{screen}");
    }
}
