// Makes one routed call to the node at the given address, and prints its outcome.

import { promisify } from 'node:util';

import { Client as GrpcClient, credentials } from '@grpc/grpc-js';
import { CallError, Router } from 'annulus';
import { TestRing } from 'annulus/testing';

const node = new GrpcClient(process.argv[2], credentials.createInsecure(), { 'grpc.enable_retries': 0 });
const request = promisify(node.makeUnaryRequest.bind(node));
const attempt = () => request('/test.Service/Write', Buffer.from, Buffer.from, '');
const error = await new Router(new TestRing(['n1'])).call('k', attempt).catch((error) => error);
// The router passes on an error that is no node's refusal, and claims nothing about it.
console.log(error instanceof Error && !(error instanceof CallError) && 'metadata' in error ? 'unknown' : error);
node.close();
