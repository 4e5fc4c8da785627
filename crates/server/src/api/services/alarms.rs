//! `Maintenance.Alarm`.
//!
//! An alarm raised through the API is replicated and lasts until it is disarmed. A `NOSPACE` alarm
//! caused by a full disk clears itself once space is free. Disarming it is a successful no-op,
//! because scripts written for etcd disarm it after freeing space.

use std::time::Duration;

use kvraft_base::MemberId;
use kvraft_kv::{Action, Alarm, AlarmKind, Request, Response, VERSION_LIMITS};
use kvraft_proto::etcdserverpb::{self as pb, AlarmType, alarm_request::AlarmAction};
use tonic::Status;

use super::{Service, expect_reply};

/// Timeout after which alarms are listed from local state, so that listing works without a quorum.
const LIST_WAIT_MAX: Duration = Duration::from_secs(1);

impl Service {
    pub(super) async fn serve_alarm(
        &self,
        request: pb::AlarmRequest,
    ) -> Result<pb::AlarmResponse, Status> {
        let unknown = |what| Status::invalid_argument(format!("kvraft: unknown alarm {what}"));
        let action = AlarmAction::try_from(request.action).map_err(|_| unknown("action"))?;
        let kind = match AlarmType::try_from(request.alarm).map_err(|_| unknown("type"))? {
            AlarmType::None => None,
            AlarmType::Nospace => Some(AlarmKind::NoSpace),
            AlarmType::Corrupt => Some(AlarmKind::Corrupt),
        };
        if action != AlarmAction::Get {
            self.permit(Action::Admin).await?;
        }
        let alarm = kind.map(|kind| Alarm { member: MemberId(request.member_id), kind });
        let alarms = match (action, alarm) {
            (AlarmAction::Get, _) => self.list_alarms(kind).await,
            (AlarmAction::Activate, Some(alarm)) => {
                self.wait_for_version(VERSION_LIMITS).await?;
                self.set_alarm(alarm, true).await?;
                vec![alarm]
            }
            (AlarmAction::Deactivate, Some(alarm)) => {
                let was_active = self.disarm(alarm).await?;
                if was_active { vec![alarm] } else { Vec::new() }
            }
            (AlarmAction::Activate | AlarmAction::Deactivate, None) => Vec::new(),
        };
        let to_proto =
            |alarm: Alarm| pb::AlarmMember { member_id: alarm.member.0, alarm: alarm.kind as i32 };
        let header = self.current_header();
        Ok(pb::AlarmResponse { header, alarms: alarms.into_iter().map(to_proto).collect() })
    }

    async fn list_alarms(&self, kind: Option<AlarmKind>) -> Vec<Alarm> {
        if self.status_cache().has_leader() {
            tokio::select! {
                _ = tokio::time::timeout(LIST_WAIT_MAX, self.barrier()) => {}
                () = self.recovery_overdue() => {}
            }
        }
        let alarms = self.published_status().alarms().into_iter();
        alarms.filter(|alarm| kind.is_none_or(|kind| alarm.kind == kind)).collect()
    }

    /// Disarms the alarm, and returns whether it had been active.
    async fn disarm(&self, alarm: Alarm) -> Result<bool, Status> {
        self.barrier().await?;
        let status = self.published_status();
        if status.raised_alarms.contains(&alarm) {
            return self.set_alarm(alarm, false).await;
        }
        // Any other alarm reflects a lack of space, and clears itself.
        Ok(status.alarms().contains(&alarm))
    }

    /// Returns whether the alarm's state has changed.
    async fn set_alarm(&self, alarm: Alarm, is_raised: bool) -> Result<bool, Status> {
        let response = self.propose(Request::SetAlarm { alarm, is_raised }, 0, None).await?;
        expect_reply!(Response::Set { has_changed, .. } = response);
        Ok(has_changed)
    }
}
