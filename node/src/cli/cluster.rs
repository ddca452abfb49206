//! `weft init` and `weft join`.

use super::{Result, Session};

impl Session {
    pub(super) async fn init(&self, agent: &str, name: &str, voters: u32, force: bool) -> Result<()> {
        let created = self.client.init(agent, name, voters, force).await?;
        self.output.one(&created, |created| {
            format!(
                "cluster {} created; its first node is {}\n",
                created.cluster, created.node
            )
        });
        Ok(())
    }

    pub(super) async fn join(&self, agent: &str, force: bool) -> Result<()> {
        let joined = self.client.join(agent, force).await?;
        self.output.one(&joined, |joined| {
            format!("joined cluster {} as node {}\n", joined.cluster, joined.node)
        });
        Ok(())
    }
}
