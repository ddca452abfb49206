//! `weft init` and `weft join`.

use super::{Result, Session};

impl Session {
    pub(super) async fn init(
        &self,
        agent: &str,
        name: &str,
        voters: u32,
        force: bool,
        if_not_exists: bool,
    ) -> Result<()> {
        let created = if if_not_exists {
            self.client.init_if_not_exists(agent, name, voters, force).await?
        } else {
            self.client.init(agent, name, voters, force).await?
        };
        self.output.one(&created, |created| {
            let (cluster, node) = (&created.cluster, created.node);
            if created.already_member {
                format!("cluster {cluster} exists; this agent is its node {node}\n")
            } else {
                format!("cluster {cluster} created; its first node is {node}\n")
            }
        });
        Ok(())
    }

    pub(super) async fn join(&self, agent: &str, force: bool) -> Result<()> {
        let joined = self.client.join(agent, force).await?;
        self.output.one(&joined, |joined| {
            let (cluster, node) = (&joined.cluster, joined.node);
            if joined.already_member {
                format!("already in cluster {cluster} as node {node}\n")
            } else {
                format!("joined cluster {cluster} as node {node}\n")
            }
        });
        Ok(())
    }
}
