//! `weft pool`.

use weft_client::{PoolSummary, format_count};

use super::{Result, Session};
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
            PoolCommand::Create {
                name,
                ec,
                domain,
                if_not_exists: _,
            } => {
                let created = self.client.create_pool(&name, ec, domain).await?;
                self.output.one(&created, |created| match created.existed {
                    true => format!("pool {name} already exists with these settings\n"),
                    false => format!("pool {name} created\n"),
                });
            }
            PoolCommand::Set { pool, ec } => {
                self.output.one(&self.client.set_pool_geometry(&pool, ec).await?, |changed| {
                    let mut text = format!("new volumes of pool {pool} get {ec}\n");
                    if changed.volumes_unchanged > 0 {
                        text += &format!(
                            "not changed: {} with another erasure code; use `weft volume set NAME --ec {ec}`\n",
                            format_count(changed.volumes_unchanged, "volume")
                        );
                    }
                    text.extend(changed.too_few_domains.iter().map(|why| format!("warning: {why}\n")));
                    text
                });
            }
            PoolCommand::Delete { pool } => {
                self.output
                    .one(&self.client.delete_pool(&pool).await?, |_| match pool.as_str() {
                        "default" => {
                            "pool default deleted; `weft volume create` now needs --pool\n".to_owned()
                        }
                        _ => format!("pool {pool} deleted\n"),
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
