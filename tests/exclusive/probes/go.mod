module annulus.invalid/probe

go 1.27.0

replace annulus.invalid/client => ../../../clients/go

require (
	annulus.invalid/client v0.0.0
	github.com/coder/websocket v1.8.17
)

require (
	github.com/dchest/siphash v1.2.3 // indirect
	github.com/twmb/murmur3 v1.2.2 // indirect
	github.com/zeebo/xxh3 v1.2.1 // indirect
	golang.org/x/sys v0.51.0 // indirect
)
