//! `GET /admin/backups`: what the backup store holds. It needs neither a quorum nor an owner.

use axum::Json;
use axum::extract::State;
use axum::response::Response;
use quorate_backup_store::{BackupReader, BackupStore};

use crate::api::timelines::TimelineView;
use crate::http::App;
use crate::web::unavailable;

pub(crate) async fn list(State(app): State<App>) -> Result<Json<Vec<TimelineView>>, Response> {
    let Some(location) = app.backup_location.get().cloned() else { return Ok(Json(Vec::new())) };
    let list = move || {
        let reader = BackupReader::new(BackupStore::open(&location)?)?;
        TimelineView::all(&reader, &reader.histories(reader.timelines(None)?)?)
    };
    let listed = tokio::task::spawn_blocking(list).await.map_err(unavailable)?;
    listed.map(Json).map_err(unavailable)
}
