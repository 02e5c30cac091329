# Active/standby: one of two Pods runs the scheduler. If it or its node fails, the other takes over.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: scheduler
spec:
  replicas: 2
  selector:
    matchLabels: {app: scheduler}
  template:
    metadata:
      labels: {app: scheduler}
    spec:
      terminationGracePeriodSeconds: 30 # time for a graceful shutdown after SIGTERM
      containers:
        - name: scheduler
          image: registry.example/shop:1.0 # includes zkfence[cli]
          command: [zkfence, run, scheduler, --restart, --]
          args: [python, -m, shop.scheduler]
          env:
            - name: ZKFENCE_ZK
              value: zk-0.zk:2181,zk-1.zk:2181,zk-2.zk:2181
          readinessProbe: # a standby is ready too; a Pod that cannot acquire locks stops the rollout
            exec:
              command: [zkfence, check, --timeout, "8"]
            timeoutSeconds: 10
            periodSeconds: 30
          # No livenessProbe: it would restart all Pods while ZooKeeper is unreachable.
          resources:
            requests: {cpu: 100m, memory: 128Mi} # no CPU limit: throttling can stall the Pod until its lock is lost
