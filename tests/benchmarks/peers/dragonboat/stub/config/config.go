// Package config declares the library's settings for `go vet`.
package config

type Config struct {
	ReplicaID, ShardID, ElectionRTT, HeartbeatRTT uint64
	CheckQuorum, PreVote                          bool
}

type NodeHostConfig struct {
	NodeHostDir, RaftAddress string
	RTTMillisecond           uint64
	Expert                   ExpertConfig
}

type ExpertConfig struct {
	Engine struct{ ExecShards uint64 }
	LogDB  struct{ Shards uint64 }
}

func GetDefaultExpertConfig() ExpertConfig { return ExpertConfig{} }
