//! Passes a member's request to another thread, so that answering it cannot delay Raft.

use super::rpc::{
    Call, ExchangeHistory, GetCounters, GetReport, GetServer, RehearseTieBreaker, RolloutRequest,
    RpcError,
};
use hamesh_mesh::transport::HandlerError;
use hamesh_model::resource::{GetResources, PrepareMove};
use hamesh_state::command::NodeId;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;

/// The number of requests that one handler may have in progress. Further requests fail, and
/// their senders retry.
const MAX_PENDING_REQUESTS: usize = 64;

/// The handlers that run on other threads.
#[derive(Default)]
pub struct Delegates {
    /// Runs on the history thread.
    pub history: Delegate<ExchangeHistory>,
    /// Runs on the history thread.
    pub report: Delegate<GetReport>,
    /// Runs on the admin thread.
    pub rollout: Delegate<RolloutRequest>,
    /// Runs on the admin thread.
    pub counters: Delegate<GetCounters>,
    /// Runs on the admin thread, which waits for the IPVS thread.
    pub server: Delegate<GetServer>,
    /// Runs on the admin thread, which waits for the lease thread.
    pub rehearsal: Delegate<RehearseTieBreaker>,
    /// Only waits for the supervisor, and so needs no other thread.
    pub resources: Delegate<GetResources>,
    /// As [`Self::resources`].
    pub moves: Delegate<PrepareMove>,
}

/// Spawns the handler for a request from a node. The task holds the permit until it finishes.
type Spawner<Request, Reply> = Box<
    dyn Fn(NodeId, Request, OwnedSemaphorePermit) -> JoinHandle<Result<Reply, HandlerError>>
        + Send
        + Sync,
>;

/// The handler of one kind of request.
///
/// The handler belongs to a component that starts after the mesh, so it is installed
/// later with [`Self::serve`].
pub struct Delegate<Request: Call> {
    spawner: OnceLock<Spawner<Request, Request::Reply>>,
    /// Limits the requests in progress to [`MAX_PENDING_REQUESTS`].
    slots: Arc<Semaphore>,
}

impl<Request: Call> Default for Delegate<Request> {
    fn default() -> Self {
        Self {
            spawner: OnceLock::new(),
            slots: Arc::new(Semaphore::new(MAX_PENDING_REQUESTS)),
        }
    }
}

impl<Request> Delegate<Request>
where
    Request: Call + Send + 'static,
    Request::Reply: Send + 'static,
{
    /// Answers all later requests on `runtime`. `handler` receives a clone of `context`, the sender
    /// and the request.
    pub fn serve<C, F>(&self, runtime: &Handle, context: C, handler: fn(C, NodeId, Request) -> F)
    where
        C: Clone + Send + Sync + 'static,
        F: Future<Output = Result<Request::Reply, HandlerError>> + Send + 'static,
    {
        let runtime = runtime.clone();
        let spawner: Spawner<Request, Request::Reply> = Box::new(move |from, request, slot| {
            let context = context.clone();
            runtime.spawn(async move {
                let _slot = slot;
                handler(context, from, request).await
            })
        });

        self.spawner.get_or_init(|| spawner);
    }

    /// Runs the handler on its thread, and waits for the reply.
    ///
    /// Fails at once if [`Self::serve`] was not called yet, or if too many requests are pending.
    pub(super) async fn call(
        &self,
        from: NodeId,
        request: Request,
    ) -> Result<Request::Reply, HandlerError> {
        let spawn = self.spawner.get().ok_or(RpcError::Starting)?;
        let slot = self
            .slots
            .clone()
            .try_acquire_owned()
            .map_err(|_| "the node has too many pending requests")?;

        spawn(from, request, slot).await?
    }
}
