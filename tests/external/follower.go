// See follower.py. It is built inside the module of the client under test.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"os"
	"strings"
	"time"

	annulus "annulus.invalid/client"
)

func get(target annulus.Target, key string) (string, error) {
	if strings.HasPrefix(key, "?") {
		return "-", nil
	}
	body := fmt.Sprintf(`{"slot": %d, "key": %q}`, target.Route.Slot, key)
	response, err := http.Post("http://"+target.Node.Endpoint+"/get", "application/json", strings.NewReader(body))
	if err != nil {
		return "", err
	}
	defer response.Body.Close()
	var reply struct {
		Error, Value string
		Epoch        uint64
	}
	err = json.NewDecoder(response.Body).Decode(&reply)
	switch reply.Error {
	case "moved":
		err = &annulus.EpochMismatchError{Epoch: reply.Epoch}
	case "sealed":
		err = annulus.ErrSealed
	}
	return reply.Value, err
}

func main() {
	client, err := annulus.New(annulus.Config{Ring: "shards", Endpoints: strings.Split(os.Args[1], ",")})
	if err != nil {
		log.Fatal(err)
	}
	router := annulus.NewRouter(client, annulus.RouterConfig{MaxAttempts: 1000, Timeout: time.Minute})
	for keys := bufio.NewScanner(os.Stdin); keys.Scan(); {
		err := router.Do(context.Background(), annulus.OwnerOf(keys.Text()), func(_ context.Context, target annulus.Target) error {
			value, err := get(target, keys.Text())
			if err == nil {
				version, rejected := target.Route.Table.Version(), client.Status().Rejected
				delete(rejected, "not_newer")
				fmt.Println(version.Generation, version.Epoch, len(rejected), target.Node.NodeID, value)
			}
			return err
		})
		if err != nil {
			log.Fatal(err)
		}
	}
}
