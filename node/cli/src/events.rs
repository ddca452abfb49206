//! `weft events`.

use clap::Args;
use weft_client::Event;
use weft_client::EventQuery;
use weft_client::parse::{self, Moment};
use weft_state::events::EVENTS_MAX;

use super::exit::Exit;
use super::output::{self, timestamp};
use super::wait::Wait;
use super::{Failure, Result, Session};

/// `weft events …`
#[derive(Debug, Args)]
pub(crate) struct EventsArgs {
    /// Show only events about the volume, pool, node or drive of this name. The object need not exist any more.
    pub(crate) name: Option<String>,
    /// Number of past events to show, 1 to 8000. Default: 50, or with --since all.
    #[arg(long, short = 'n', value_name = "COUNT")]
    pub(crate) limit: Option<usize>,
    /// Show only events from this time on: an age such as 12h, or a time such as 2027-01-09 or 2027-01-09T22:00+01:00. A time without an
    /// offset is in UTC.
    #[arg(long, value_name = "TIME", value_parser = parse::moment)]
    pub(crate) since: Option<Moment>,
    /// Keep printing new events until interrupted. With --json, prints one object per line.
    #[arg(long, short)]
    pub(crate) follow: bool,
}

impl Session {
    pub(super) async fn events(&self, args: EventsArgs) -> Result<()> {
        let mut query = EventQuery::latest(args.limit.or(args.since.map(|_| EVENTS_MAX)).unwrap_or(50));
        if let Some(since) = args.since {
            query.since = Some(since.start(self.client.cluster_time().await?));
        }
        query.subject = args.name;
        let mut page = self.client.events(&query).await?;
        if !args.follow {
            self.output
                .one(&page.events, |events| match (events.is_empty(), &query.subject) {
                    (true, Some(name)) => format!("no recent events are about {name}\n"),
                    _ => events.iter().map(event_line).collect(),
                });
            return Ok(());
        }
        let mut wait = Wait::start(self.output, "the history", None)?;
        while !output::is_closed() {
            for event in &page.events {
                self.output.one(event, event_line);
            }
            page.next.limit = EVENTS_MAX;
            page = match wait.poll(async || self.client.events(&page.next).await).await {
                // A signal is the usual way to end it.
                Err(Failure::Error(Exit::Interrupted, _)) => return Ok(()),
                next => next?,
            };
        }
        Ok(())
    }
}

fn event_line(event: &Event) -> String {
    let by = match (&event.actor, &event.address) {
        (Some(actor), Some(address)) => format!(" (by {actor} from {address})"),
        (Some(actor), None) => format!(" (by {actor})"),
        (None, _) => String::new(),
    };
    format!("{}  {}{by}\n", timestamp(event.time), event.message)
}
