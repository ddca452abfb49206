//! Voters, owners and events, on real agents.
