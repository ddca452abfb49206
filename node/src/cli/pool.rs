//! `weft pool`.

use weft_client::{PoolSummary, Result};

use super::Session;
use crate::args::PoolCommand;

impl Session {
    pub(super) async fn pool(&self, command: PoolCommand) -> Result<()> {
        match command {
            PoolCommand::List => self.output.rows(
                &["POOL", "ID", "EC", "DOMAIN", "VOLUMES"],
                &self.client.pools().await?,
                |PoolSummary { pool, volumes, .. }| {
                    vec![
                        pool.name.clone(),
                        pool.id.to_string(),
                        pool.geometry.to_string(),
                        pool.domain.to_string(),
                        volumes.to_string(),
                    ]
                },
            ),
            PoolCommand::Create { name, ec, domain } => {
                let created = self.client.create_pool(&name, ec, domain).await?;
                self.output.one(&created, |created| match created.existed {
                    true => format!("pool {name} already exists with these settings\n"),
                    false => format!("pool {name} created\n"),
                });
            }
            PoolCommand::Show { pool } => {
                self.output
                    .one(&self.client.pool(&pool).await?, |PoolSummary { pool, .. }| {
                        format!("{} {} domain {}\n", pool.name, pool.geometry, pool.domain)
                    });
            }
        }
        Ok(())
    }
}
