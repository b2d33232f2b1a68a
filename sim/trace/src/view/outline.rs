//! The data of the page's outline, which shows the story of a run.

use serde::Serialize;

use super::columns::{Lanes, micros};
use super::event::Lane;
use crate::plan::{Chapter, Scenario};
use crate::story::{Story, Topic};

/// One sentence. Times are in microseconds, and lanes are rows of the page.
#[derive(Serialize)]
struct Step<'a> {
    t: i64,
    topic: Topic,
    lanes: Vec<i64>,
    text: &'a str,
    point: usize,
}

#[derive(Serialize)]
struct Heading {
    t: i64,
    title: &'static str,
    setup: bool,
}

/// A client's change of server. `host` is `None` while it has none.
#[derive(Serialize)]
struct Connection {
    t: i64,
    lane: i64,
    host: Option<i64>,
}

/// The story, and for a scenario its name, summary and chapters.
#[derive(Serialize)]
pub(super) struct Outline<'a> {
    scenario: Option<String>,
    summary: Option<String>,
    chapters: Vec<Heading>,
    steps: Vec<Step<'a>>,
    ending: &'a [String],
    connections: Vec<Connection>,
}

impl<'a> Outline<'a> {
    pub(super) fn of(story: &'a Story, scenario: Option<Scenario>, lanes: Lanes) -> Self {
        let chapters = scenario.into_iter().flat_map(|scenario| scenario.script().chapters);
        let heading =
            |it: Chapter| Heading { t: micros(it.at), title: it.title, setup: it.is_setup };
        let steps = story.sentences.iter().map(|sentence| Step {
            t: micros(sentence.at),
            topic: sentence.topic,
            lanes: sentence.lanes.iter().map(|lane| lanes.row(*lane)).collect(),
            text: &sentence.text,
            point: sentence.point,
        });
        let connections = story.connections.iter().map(|&(at, client, host)| Connection {
            t: micros(at),
            lane: lanes.row(Lane::Failover(client)),
            host: host.map(|host| lanes.row(Lane::Host(host))),
        });
        Self {
            scenario: scenario.map(Scenario::name),
            summary: scenario.map(Scenario::summary),
            chapters: chapters.map(heading).collect(),
            steps: steps.collect(),
            ending: &story.ending,
            connections: connections.collect(),
        }
    }
}
