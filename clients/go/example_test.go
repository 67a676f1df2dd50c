package annulus_test

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"time"

	"google.golang.org/grpc/health/grpc_health_v1"

	annulus "annulus.invalid/client"
	"annulus.invalid/client/annulustest"
)

func ExampleConnect() {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()
	tls, err := annulus.LoadTLS("certs/ca.crt", "certs/web.crt", "certs/web.key")
	if err != nil {
		log.Fatal(err)
	}
	client, err := annulus.Connect(ctx, annulus.Config{
		Endpoints: []string{"127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"},
		Ring:      "users",
		CacheDir:  "annulus-cache",
		TLS:       tls,
	})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	fmt.Println(client.Status().Version)
}

func ExampleClient_Lookup() {
	client := annulustest.NewRing(annulustest.Config{RF: 2}, annulustest.Members("n1", "n2", "n3")...).Client()

	route, err := client.Lookup([]byte("user:42"))
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("slot", route.Slot, "is owned by", route.Owner.NodeID)
	for _, node := range route.ReadSet() {
		fmt.Println(node.Endpoint)
	}
	// Output:
	// slot 159 is owned by n3
	// n3.invalid:7000
	// n2.invalid:7000
}

func ExampleClient_Changes() {
	ring := annulustest.NewRing(annulustest.Config{}, annulustest.Members("n1", "n2")...)
	changes := ring.Client().Changes(context.Background())
	ring.Advance(annulus.Member{NodeID: "n2", Down: true}, annulus.Member{NodeID: "n3"})

	for change := range changes {
		fmt.Println(change.After.Version(), change.Joined, change.Left, change.Altered, len(change.Moved))
		break
	}
	// Output: 1/2 [n3] [n1] [n2] 168
}

func ExampleRouter_Do() {
	service := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, "routed at epoch ", r.Header.Get("Annulus-Epoch"))
	}))
	defer service.Close()
	ring := annulustest.NewRing(annulustest.Config{}, annulus.Member{NodeID: "n1", Service: service.Listener.Addr().String()})
	router := annulus.NewRouter(ring.Client(), annulus.RouterConfig{})

	var body []byte
	err := router.Do(context.Background(), annulus.OwnerOf("user:42"), func(ctx context.Context, target annulus.Target) error {
		request, err := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+target.Node.Service+"/users/42", nil)
		if err != nil {
			return err
		}
		target.Stamp(request.Header.Set)
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			return err
		}
		defer response.Body.Close()
		if err := annulus.Rejection(response.Header.Get); err != nil {
			return err
		}
		body, err = io.ReadAll(response.Body)
		return err
	})
	fmt.Println(string(body), err)
	// Output: routed at epoch 1 <nil>
}

func ExampleConn() {
	ctx := context.Background()
	client, err := annulus.New(annulus.Config{Endpoints: []string{"127.0.0.1:7001"}, Ring: "users"})
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	conn := annulus.NewConn(annulus.NewRouter(client, annulus.RouterConfig{}), annulus.ConnConfig{Service: true})
	defer conn.Close()

	health := grpc_health_v1.NewHealthClient(conn) // Any generated client works.
	response, err := health.Check(ctx, &grpc_health_v1.HealthCheckRequest{}, annulus.OwnerOf("user:42"))
	fmt.Println(response.GetStatus(), err)
}
