package repair

import "kvd/replication/ring"

// maxSenderWaitMillis limits the delay that a sender's throttle can impose on a receiver.
const maxSenderWaitMillis = 10_000

// tickThrottle evaluates each second when it is over.
func (st *Streams) tickThrottle() {
	if !st.env.Throttle.IsNewSecond(st.env.Now.WallMillis) {
		return
	}
	if st.env.Level() >= ring.ClusterSettings {
		low, high := st.env.Topology.Settings.MoveRates()
		st.env.Throttle.SetLimits(float64(low), float64(high))
	}
	if st.env.Config.Requests == nil {
		st.env.Throttle.SkipSecond(st.env.Now.WallMillis)
		return
	}
	st.env.Throttle.Update(st.env.Now.Since, st.env.Now.WallMillis, st.env.Config.Requests())
}
