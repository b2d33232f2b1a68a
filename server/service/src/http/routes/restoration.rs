//! `/admin/restoration`: begins and finishes rebuilding the cluster from a backup.

use axum::Extension;
use axum::extract::State;
use quorate_node::WallTime;
use quorate_node::configuration::{HostCommand, Restoration, RestorationStep};
use serde_json::json;

use super::admin::cluster_id;
use super::barrier::{self, Changed};
use crate::api::admin::{FinishRequest, RestorationRequest};
use crate::auth::Principal;
use crate::http::App;
use crate::web::body::JsonBody;

pub(crate) async fn begin(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<RestorationRequest>,
) -> Changed {
    commit(&app, &principal, request, RestorationStep::Begin).await
}

pub(crate) async fn finish(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<FinishRequest>,
) -> Changed {
    commit(&app, &principal, request.restoration, RestorationStep::Finish(request.credentials))
        .await
}

async fn commit(
    app: &App,
    principal: &Principal,
    RestorationRequest { source, at_micros }: RestorationRequest,
    step: RestorationStep,
) -> Changed {
    let restoration = Restoration { source: cluster_id(&source)?, at: at_micros.map(WallTime) };
    let detail = json!({ "source": source, "finish": step != RestorationStep::Begin });
    app.auth.audit.action(principal, "cluster restore requested", detail);
    barrier::submit(app, HostCommand::Restoration(restoration, step).into()).await
}
