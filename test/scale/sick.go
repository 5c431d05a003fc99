package scale

// In these scenarios, a few hosts are sick. Only the pulls of the other hosts are timed. A slow host has a link of
// SlowMbit in both directions. A hung host neither sends nor receives anything, and a flapping host hangs for 6 seconds
// at a time. Unless the scenario pulls a new image, half of the hosts have the image, and a quarter then pull it.
const (
	// SlowHolders makes 5% of the hosts slow, and at least one. They all have the image.
	SlowHolders Scenario = "slow-holders"
	// HungOwner makes the owner of the largest layer hang.
	HungOwner Scenario = "hung-owner"
	// FlappingOwner makes the owner of the largest layer flap, while the hosts pull one after the other.
	FlappingOwner Scenario = "flapping-owner"
	// SlowOwner makes all hosts pull a new image, whose largest layer has a slow owner.
	SlowOwner Scenario = "slow-owner"
	// HungTagServer makes the server that resolves the tag hang.
	HungTagServer Scenario = "hung-tag-server"
	// KilledLeader kills the process of the catalog leader.
	KilledLeader Scenario = "killed-leader"
	// FlappingHosts makes 5% of the hosts flap, while the hosts pull in four waves.
	FlappingHosts Scenario = "flapping-hosts"
)

// SlowMbit is the speed of a slow host's link, in Mbit/s.
const SlowMbit = 20

// A SickCase describes one measurement with sick hosts. The other links have 1 Gbit/s.
type SickCase struct {
	Scenario   Scenario
	Hosts      int
	LayerBytes []int64 // largest first
	Seed       uint64  // determines the node IDs and the image
	// IsHealthy omits the fault, for comparison.
	IsHealthy bool
}

// A SickResult is the outcome of a SickCase.
type SickResult struct {
	Seconds        float64 // duration of the slowest pull by a healthy host
	UpstreamCopies float64 // layer bytes that the upstream sent, in copies of the image
}
